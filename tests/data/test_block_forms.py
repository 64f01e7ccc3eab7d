"""Every form of block keeps its rows when it is encoded, split or joined, and its size is known in advance."""

import pytest

from iotdb_cluster.common.blocks import RowBlock
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data import splitting
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.entries import HEADER_BYTES, EntryHeader, decode_insert, encode_insert
from tests.data.random_blocks import cells_in, draw_block, rows_in
from tests.meta.generated_logs import Draws, Recording

HEADER = EntryHeader(NO_REQUEST)
EMPTY_BYTES = len(encode_insert(HEADER, []))
SIZES = 1, 2, 8, 9, 17  # around a byte of a bitmap, and beyond the rows that are validated one by one


def test_rows_survive_encoding_and_only_the_overhead_is_estimated() -> None:
    draws = Draws(1)
    for _ in range(150):
        block, rows = draw_block(draws, sizes=SIZES)
        payload = encode_insert(HEADER, [block])
        assert rows_in(decode_insert(payload, strict=draws.flag())) == rows
        assert splitting.points_in([block]) - splitting.nulls_in(block) == len(cells_in(rows))

        # The estimate allows for wider names, for the heads of several devices and of strings, and for column flags.
        unused = block.shape.entry_bytes - (2 + 5 * len(block.shape)) + 8 * (len(block.devices.names) == 1)
        unused += 4 * (not block.shape.has_text) + len(block.shape) if isinstance(block, RowBlock) else 4
        assert EMPTY_BYTES + encoded_bytes(block) - len(payload) == unused


def test_joined_blocks_keep_their_rows_in_order() -> None:
    draws = Draws(2)
    for _ in range(40):
        names = draws.one("a", "s", "as")
        blocks = [draw_block(draws, names)[0] for _ in range(5)]
        assert rows_in(splitting.coalesce_row_blocks(blocks)) == rows_in(blocks)
        alike = [block for block in blocks if block.shape is blocks[0].shape][:2]
        assert rows_in([splitting.concat_blocks(alike)]) == rows_in(alike)


def test_entries_fit_their_limits_and_give_the_last_values_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splitting, "ENTRY_BLOCKS_MAX", 2)
    draws = Draws(3)
    for _ in range(120):
        blocks, rows = zip(*(draw_block(draws, sizes=SIZES) for _ in range(draws.randint(1, 3))), strict=True)
        batch = list(map(splitting.in_entry_form, splitting.batch_of(blocks)))
        size = EMPTY_BYTES + sum(encoded_bytes(piece.block) for piece in batch)
        bytes_max = max(290, draws.one(size, size - 1, size // 2, size // 4))
        entries = splitting.split_into_entries(batch, bytes_max)
        assert entries == [batch] or size > bytes_max or len(batch) > 2

        stored = {}
        for entry in reversed(entries):
            assert 1 <= len(entry) <= 2
            assert EMPTY_BYTES + sum(encoded_bytes(piece.block) for piece in entry) <= bytes_max
            for piece in entry:
                written, source = rows_in([piece.block]), rows[piece.origin]
                numbers = range(len(source)) if piece.rows is None else piece.rows
                assert [row[:2] for row in written] == [source[number][:2] for number in numbers]
                stored.update(cells_in(written))
        assert stored == dict(cells_in(row for part in rows for row in part))


def test_oversized_rows_are_reported_with_about_their_size(monkeypatch: pytest.MonkeyPatch) -> None:
    draws = Draws(4)
    for _ in range(80):
        block, rows = draw_block(draws)
        monkeypatch.setattr(splitting, "ENTRY_BYTES_MAX", 0)
        sizes = dict(splitting.oversized_rows(block))
        # Among several devices, a row also has a separator after its name, and may have an index.
        naming = 0 if len(block.devices.names) == 1 else 1 if block.devices.index is None else 5
        for row in range(len(rows)):
            assert sizes[row] == encoded_bytes(splitting.take_rows(block, slice(row, row + 1))) + naming

        largest = max(sizes.values())
        for limit in (largest, largest - 1):  # without a byte per column for the masks of removed duplicates
            monkeypatch.setattr(splitting, "ENTRY_BYTES_MAX", EMPTY_BYTES + len(block.shape) + limit)
            assert splitting.oversized_rows(block) == [(row, size) for row, size in sizes.items() if size > limit]
        if len({row[:2] for row in rows}) == len(rows):
            splitting.split_into_entries(splitting.batch_of([block]), EMPTY_BYTES + largest)
            with pytest.raises(CallerError, match="a row of"):
                splitting.split_into_entries(splitting.batch_of([block]), EMPTY_BYTES + largest - naming - 1)


def decode_damaged(name: str) -> list[bytes]:
    """Return which damaged copies of some inserts can be decoded. Replicas of all releases must refuse the same."""
    draws, lines = Draws(name), []
    for _ in range(12):
        payload = encode_insert(HEADER, [draw_block(draws, draws.one("fs", "af", "st"), (1, 2, 3, 3, 8))[0]])
        for position in range(HEADER_BYTES, len(payload)):
            with pytest.raises(CorruptData):
                decode_insert(payload[:position])
            old = payload[position]
            for new in (old + 1, (old - 1) % 256, 2 * old + 2) if old < 32 else (draws.one(0, 255, ord("s")),):
                damaged, strict = payload[:position] + bytes([new]) + payload[position + 1 :], draws.flag()
                try:
                    decode_insert(damaged, strict)
                except CorruptData:
                    continue
                lines.append(f"{damaged.hex()} {strict}".encode())
    return lines


NAMES = [f"damaged-{seed}" for seed in range(3)]
RECORDING = Recording(__file__, NAMES, decode_damaged)


@pytest.mark.parametrize("name", NAMES)
def test_truncated_inserts_and_the_recorded_damaged_ones_are_refused(name: str) -> None:
    RECORDING.check(name)


if __name__ == "__main__":
    RECORDING.main()
