"""Direct reads of real files return the same bytes as ordinary ones."""

import errno
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

from iotdb_cluster.runtime.world import DIRECT_BYTES_MAX, RealFileSystem


@pytest.mark.parametrize("size", [0, 1, 4_096, DIRECT_BYTES_MAX, 2 * DIRECT_BYTES_MAX + 17])
def test_any_range_of_an_unsynced_file_is_read(tmp_path: Path, size: int) -> None:
    data = Random(size).randbytes(size)
    positions = (0, 3, 4_096, DIRECT_BYTES_MAX, 2 * DIRECT_BYTES_MAX)
    with closing(RealFileSystem().open(str(tmp_path / "file"), create=True)) as file:
        file.write(0, data)
        for offset, length in product(positions, positions):
            assert file.read_direct(offset, length) == data[offset : offset + length]
        assert file.read(1, 5) == data[1:6]


def test_only_a_lack_of_support_falls_back_to_the_cache(tmp_path: Path) -> None:
    with closing(RealFileSystem().open(str(tmp_path / "file"), create=True)) as file:
        file.write(0, b"cached")
        with patch("os.preadv", side_effect=OSError(errno.EINVAL, "unsupported")):
            assert file.read_direct(0, 4_096) == b"cached"
        with patch("os.preadv", side_effect=OSError(errno.EIO, "bad sector")), pytest.raises(OSError, match="sector"):
            file.read_direct(0, 4_096)
