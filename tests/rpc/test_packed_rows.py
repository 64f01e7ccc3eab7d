"""Short tablets and records with strings become packed rows that have the cells that were sent."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.blocks import RowBlock
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.data.blocks import decode_blocks, encode_blocks
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.codec.wire import BINARY
from iotdb_cluster.rpc.ingest import batches, tablet_rows, values
from iotdb_cluster.rpc.ingest.decoder import InsertDecoder
from iotdb_cluster.rpc.ingest.values import InsertCall
from tests.rpc.packed_encoders import INT64, LZ4, PLAIN, TS_2DIFF, encoded, pack, plain
from tests.rpc.test_compressed_tablets import ENCODINGS, bitmap
from tests.rpc.test_inserts import send

TYPES = [kind for kind in ClientType if kind is not ClientType.BLOB]
WORDS = [b"", b"on", b"12345678", b"\0\0\0\1", "größe".encode(), b"x" * 300]


def random_value(random: Random, kind: ClientType) -> Any:
    number = random.randrange(-(2**31), 2**31)
    return (number > 0, number, number * 0xFFFF_FFFF, number % 4_096 / 8, number / 7, random.choice(WORDS))[
        kind.stored_type
    ]


def logged_rows(insert: InsertCall) -> list[tuple[Any, ...]]:
    """Return the time and the cells of each row, as another node reads and validates them."""
    parts: list[Any] = []
    encode_blocks(insert.blocks, parts)
    tablets = map(as_tablet, decode_blocks(b"".join(parts), 0, strict=True))
    return [
        row
        for tablet in tablets
        for row in zip(tablet.times.tolist(), *(column.tolist() for column in tablet.columns), strict=True)
    ]


def outcome(insert: InsertCall) -> str:
    return repr((logged_rows(insert), {item: error.message for item, error in insert.errors.items()}))


def mutated(random: Random, data: bytes) -> bytes:
    index = random.randrange(len(data))
    byte = bytes([random.choice((0, 1, 2, 0x7F, 0xC3))])
    return random.choice((data[:index], data + byte, *[data[:index] + byte + data[index + 1 :]] * 4))


class RandomTablet:
    def __init__(self, random: Random, compressed: bool, null_share: float | None, null_text: bytes = b"") -> None:
        self.kinds = random.choices(TYPES, k=random.randint(4, 12))
        self.times = [random.randrange(-(2**62), 2**62) for _ in range(random.choice((1, 7, 8, 9, 40)))]
        self.encodings = [random.choice(ENCODINGS[kind.stored_type]) if compressed else PLAIN for kind in self.kinds]
        self.compressed = compressed
        self.values = bitmaps = b""
        columns = []
        for kind, encoding in zip(self.kinds, self.encodings, strict=True):
            nulls = [row > 0 and random.random() < (null_share or 0) for row in range(len(self.times))]
            cells = [null_text if null and not kind.stored_type.width else random_value(random, kind) for null in nulls]
            self.values += encoded(cells, kind.stored_type, encoding)
            bitmaps += bitmap(nulls if any(nulls) else None)
            columns.append([None if null else cell for cell, null in zip(cells, nulls, strict=True)])
        self.values += b"" if null_share is None else bitmaps
        self.rows = list(zip(self.times, *columns, strict=True))

    def decode(self) -> InsertCall:
        head = 1, "root.a.d", [f"s{number}" for number in range(len(self.kinds))]
        size = self.kinds, len(self.times)
        if self.compressed:
            buffers = pack(self.values), pack(encoded(self.times, INT64, TS_2DIFF))
            options = True, False, None, True, [TS_2DIFF, *self.encodings], LZ4
            request = idl().TSInsertTabletReq(*head, *buffers, *size, *options)
        else:
            request = idl().TSInsertTabletReq(*head, self.values, plain(self.times, INT64), *size)
        insert = send(BINARY, "insertTablet", request)
        if insert.deferred_work is not None:
            insert.deferred_work()
        return insert


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("null_share", [None, 0, 0.15])
def test_short_tablet_becomes_packed_rows_with_its_cells(compressed: bool, null_share: float | None) -> None:
    for seed in range(30):
        tablet = RandomTablet(Random(seed), compressed, null_share)
        insert = tablet.decode()
        (block,) = insert.blocks
        assert isinstance(block, RowBlock)
        assert list(block.shape.client_types) == tablet.kinds
        assert logged_rows(insert) == tablet.rows


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("null_share", [0.2, 0.9])
def test_text_in_null_cells_does_not_shift_other_strings(compressed: bool, null_share: float) -> None:
    for seed in range(15):
        tablet = RandomTablet(Random(seed), compressed, null_share, b"stale")
        assert logged_rows(tablet.decode()) == tablet.rows


@pytest.mark.parametrize("compressed", [False, True])
def test_corrupt_tablet_has_the_same_outcome_without_packing(compressed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(1)
    tablets = [RandomTablet(random, compressed, random.choice((None, 0.1))) for _ in range(150)]
    for tablet in tablets:
        tablet.values = mutated(random, tablet.values)
    packed = [tablet.decode() for tablet in tablets]
    monkeypatch.setattr(tablet_rows, "PACKED_ROWS_MAX", 0)
    for tablet, insert in zip(tablets, packed, strict=True):
        by_column = tablet.decode()
        assert repr(logged_rows(insert)) == repr(logged_rows(by_column))
        assert insert.errors.keys() == by_column.errors.keys()


def random_records(random: Random) -> tuple[list[str], list[tuple[Any, ...]], list[bytes]]:
    kinds = random.choices(TYPES, k=random.randint(1, 9))
    rows = [(time, *(random_value(random, kind) for kind in kinds)) for time in range(10)]
    records = [
        b"".join(bytes([kind]) + plain([cell], kind.stored_type) for kind, cell in zip(kinds, row[1:], strict=True))
        for row in rows
    ]
    return [f"s{number}" for number in range(len(kinds))], rows, records


def send_records(names: list[str], records: list[bytes], decoder: InsertDecoder) -> InsertCall:
    count = len(records)
    request = idl().TSInsertRecordsReq(1, ["root.a.d"] * count, [names] * count, records, list(range(count)))
    return send(BINARY, "insertRecords", request, decoder)


def test_records_of_a_known_format_are_not_read_value_by_value(monkeypatch: pytest.MonkeyPatch) -> None:
    decoder = InsertDecoder()
    for seed in range(40):
        names, rows, records = random_records(Random(seed))
        send_records(names, records[:1], decoder)
        with monkeypatch.context() as patch:
            patch.delattr(values, "_locate_values")
            patch.delattr(batches, "_walk_records")
            assert logged_rows(send_records(names, records, decoder)) == rows
            single = idl().TSInsertRecordReq(1, "root.a.d", names, records[3], 3)
            assert logged_rows(send(BINARY, "insertRecord", single, decoder)) == [rows[3]]


def test_corrupt_record_has_the_same_outcome_without_known_formats(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(150):
        names, _, records = random_records(random := Random(seed))
        records[-1] = mutated(random, records[-1])
        insert = send_records(names, records, InsertDecoder())
        with monkeypatch.context() as patch:
            patch.setattr(values.RecordReader, "format_of", lambda *_: None)
            assert outcome(insert) == outcome(send_records(names, records, InsertDecoder()))
