"""SHOW FUNCTIONS of later clients lists what SELECT knows."""

import pytest

from iotdb_cluster.errors import CallerError
from iotdb_cluster.query.functions.catalog import FUNCTIONS, all_functions
from iotdb_cluster.query.functions.scalar import function_of
from iotdb_cluster.query.functions.series import sequence_of


@pytest.mark.parametrize("name", sorted(set(FUNCTIONS) - {"JEXL"}))  # which compiler.py reads by itself
def test_functions_that_are_listed_exist(name: str) -> None:
    """Without arguments a known one is refused, or made; others are None."""
    try:
        found = function_of(name, [], {}) or sequence_of(name, [], {})
    except CallerError:
        return
    assert found is not None


def test_no_function_is_listed_twice() -> None:
    names = [name for name, *_ in all_functions()]
    assert len(names) == len(set(names))
