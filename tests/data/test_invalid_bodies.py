"""Bodies of log entries are accepted exactly within their bounds, and a failure leaves nothing pinned."""

from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.data import entries
from iotdb_cluster.data.cleanup_entries import HASH, BeginCleanup
from iotdb_cluster.data.correction_entries import (
    RowChange,
    decode_change,
    decode_row_step,
    encode_change,
    encode_row_step,
)
from iotdb_cluster.data.digests import PinnedState
from iotdb_cluster.data.moves import ImportPart
from tests.data.random_blocks import draw_block
from tests.meta.generated_logs import Draws


@pytest.mark.parametrize(("buckets", "fill"), list(product((1, 2, 3), (0, 1, 2, 3))))
def test_a_divided_partition_has_room_for_some_first_devices(
    buckets: int, fill: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entries, "FIRST_DEVICES_MAX", 6)
    is_valid = buckets == 1 or (buckets, fill) in {(2, 1), (2, 2), (2, 3), (3, 1), (3, 2)}
    with nullcontext() if is_valid else pytest.raises(ValueError, match="cannot have"):
        assert entries.ListPartition(0, buckets, fill).fill == fill


def test_a_cleanup_has_only_whole_hashes() -> None:
    for size in range(2 * HASH.itemsize + 1):
        with pytest.raises(ValueError, match="device hashes") if size % HASH.itemsize else nullcontext():
            assert len(BeginCleanup(1, (), bytes(size)).devices) == size


@pytest.mark.parametrize(("part", "buffers", "data"), list(product((1, 2), (0, 1, 2), (b"", b"old"))))
def test_an_existing_part_of_an_import_takes_one_buffer_once(part: int, buffers: int, data: bytes) -> None:
    body = ImportPart(1, ((0, 1, 1),), 1, part, 2, data)
    with nullcontext() if (part, buffers, data) == (1, 1, b"") else pytest.raises(CorruptData):
        assert body.with_data([memoryview(b"new")] * buffers).data == b"new"


def test_an_outcome_of_another_type_is_corrupt() -> None:
    assert entries.BeginStatement.read_outcome([1, 2]) == [1, 2]
    with pytest.raises(CorruptData, match="BEGIN_STATEMENT"):
        entries.BeginStatement.read_outcome("text")


def test_no_prefix_of_a_correction_is_readable() -> None:
    block, _ = draw_block(Draws(1), "ab", (2,))
    parts: list[bytes] = []
    encode_change(change := RowChange(*[1] * len(RowChange._fields)), [block], parts)
    payload, step = b"head" + b"".join(parts), encode_row_step([block])
    assert decode_change(payload, 4, strict=True)[0] == change
    assert [len(each) for each in decode_row_step(step)] == [len(block)]
    for length in range(len(payload)):
        with pytest.raises(CorruptData):
            decode_change(payload[:length], 4, strict=True)
    for length in range(len(step) - 4):
        with pytest.raises(CorruptData):
            decode_row_step(step[:length])


@pytest.mark.parametrize("corrupt", [0, 2, None])
def test_a_pinned_group_closes_each_reader_that_it_has_opened(corrupt: int | None) -> None:
    readers = [Mock() for _ in range(3 if corrupt is None else corrupt)]
    store = SimpleNamespace(reader=Mock(side_effect=[*readers, CorruptData("planted")]))
    with (
        nullcontext() if corrupt is None else pytest.raises(CorruptData, match="planted"),
        PinnedState(store, dict.fromkeys([(1, 0), (1, 1), (2, 0)]), {}) as pinned,
    ):
        assert list(pinned.readers.values()) == readers
        assert not any(reader.close.called for reader in readers)
    assert [reader.close.call_count for reader in readers] == [1] * len(readers)
