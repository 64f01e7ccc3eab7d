"""Conversions of Arrow arrays."""

import subprocess
import sys

import pyarrow as pa
import pytest

from iotdb_cluster.tables.arrays import single_array


@pytest.mark.parametrize("chunks", [[], [[]], [["a", None]], [["a"], [], [None, "b"]]])
def test_chunks_become_one_array_of_their_type(chunks: list[list[str | None]]) -> None:
    array = single_array(pa.chunked_array(chunks, pa.large_string()))
    assert array.equals(pa.array([cell for chunk in chunks for cell in chunk], pa.large_string()))


@pytest.mark.slow
def test_a_column_without_chunks_does_not_import_pandas() -> None:
    code = """
import sys
import pyarrow as pa
from iotdb_cluster.tables.arrays import to_int64
assert len(to_int64(pa.chunked_array([], pa.int64()))) == 0
print(*sys.modules)
"""
    assert "pandas" not in subprocess.check_output([sys.executable, "-c", code], text=True).split()
