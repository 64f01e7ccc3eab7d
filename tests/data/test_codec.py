"""Encoding and decoding of data log entries: round trips and malformed input."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import CorruptData, InvariantViolation
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, ENTRY_POINTS_BYTES_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.bodies import EntryBody, EntryKind
from iotdb_cluster.data.change_tracking import ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.cleanup_entries import BeginCleanup, CloseShards, EndCleanup, MarkShards, RemoveDevices
from iotdb_cluster.data.correction_entries import (
    BeginCorrection,
    CorrectionSource,
    ForgetCorrections,
    RestoreCorrection,
    RowChange,
    StageRows,
    StepWritten,
    decode_change,
)
from iotdb_cluster.data.entries import (
    HEADER_BYTES,
    INSERTS,
    SHARD_HEADER_BYTES,
    AbortStatement,
    AlterSeries,
    BeginStatement,
    CreateSeriesEntry,
    DeleteInShard,
    DeleteIntent,
    DeleteRetire,
    DropDatabaseEntry,
    EnsureSeries,
    EnsureSets,
    EntryHeader,
    Expire,
    ExpirePaths,
    InstalledCounts,
    InstallShard,
    IntentKind,
    ListPartition,
    OpenShard,
    RunStep,
    SetAttributes,
    StageSteps,
    decode_header,
    decode_points,
    encode,
    encode_insert,
    encode_row_change,
    encode_shards,
    shard_headers,
)
from iotdb_cluster.data.link_selections import deleted_series, part_of
from iotdb_cluster.data.link_tracking import (
    ClaimLinkChanges,
    ForgetLinkTrackers,
    ReleaseLinkChanges,
    SparedRows,
    TableChanges,
    TrackedTable,
)
from iotdb_cluster.data.moves import DiscardImport, Dissolve, DropSlots, Fence, ImportPart, MoveReady, OwnSlots
from iotdb_cluster.data.receipt_entries import FindReceipts, OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.data.undo_entries import (
    ForgetUndoSteps,
    ForgetWatches,
    ListUndoSteps,
    ListWatches,
    RetractNotes,
    SealDatabase,
)
from iotdb_cluster.schema import PathPattern, SeriesChange, SeriesSpec
from tests.data.decoding import decode

HEADER = EntryHeader(RequestId(3, 7, 12345678901, 12345678900), 2**40, 9_999, 5, 77, -12, 6)
names = st.text(st.characters(codec="utf-8"), min_size=1, max_size=12)
kinds = st.sampled_from(list(DataType))


def cells(kind: DataType) -> st.SearchStrategy[Any]:
    return {
        DataType.BOOLEAN: st.booleans(),
        DataType.INT32: st.integers(-(2**31), 2**31 - 1),
        DataType.INT64: st.integers(-(2**63), 2**63 - 1),
        DataType.FLOAT: st.floats(width=32, allow_nan=False),
        DataType.DOUBLE: st.floats(allow_nan=False),
        DataType.TEXT: st.text(st.characters(codec="utf-8"), max_size=8),
    }[kind]


@st.composite
def blocks(draw: st.DrawFn) -> Block:
    measurements = tuple(draw(st.lists(names, min_size=1, max_size=4, unique=True)))
    types = tuple(draw(kinds) for _ in measurements)
    rows = draw(st.integers(1, 20))
    times = np.array(draw(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=rows, max_size=rows)), np.int64)
    shape, device = shape_of(measurements, types), draw(names)
    if not shape.has_text and draw(st.booleans()):
        table = np.zeros(rows, shape.row_dtype)
        table["time"] = times
        raw = table.view(np.uint8).reshape(rows, -1)
        for index, kind in enumerate(types):
            table[f"c{index}"] = draw(st.lists(cells(kind), min_size=rows, max_size=rows))
            raw[:, shape.row_dtype.fields[f"c{index}"][1] - 1] = int(kind)
        return RowBlock(device, shape, table.tobytes())
    columns = []
    for kind in types:
        nullable = st.none() | cells(kind) if draw(st.booleans()) else cells(kind)
        column = Column.of(kind, draw(st.lists(nullable, min_size=rows, max_size=rows)))
        if kind is not DataType.TEXT and draw(st.booleans()):
            column.values = column.values.astype(kind.wire_dtype)
        columns.append(column)
    wire = draw(st.booleans())
    return Tablet(device, shape, times.astype(">i8") if wire else times, columns)


def rows_of(block: Block) -> list[Any]:
    tablet = block.to_tablet() if isinstance(block, RowBlock) else block
    return [
        block.device,
        block.shape,
        tablet.times.tolist(),
        [[column.type, column.tolist()] for column in tablet.columns],
    ]


@pytest.mark.slow
@given(st.lists(blocks(), max_size=5))
@settings(max_examples=150, deadline=None)
def test_insert_entry_survives_encoding_and_decoding(written: list[Block]) -> None:
    payload = encode_insert(HEADER, written)
    kind, header, read, body = decode(payload, strict=True)
    assert (kind, header, body) == (EntryKind.INSERT, HEADER, None)
    assert [rows_of(block) for block in read] == [rows_of(block) for block in written]
    assert encode_insert(header, read) == payload
    assert len(payload) <= HEADER_BYTES + 6 + sum(map(encoded_bytes, written))


@given(st.lists(st.lists(blocks(), min_size=1, max_size=3), min_size=1, max_size=4))
@settings(max_examples=80, deadline=None)
def test_multi_shard_insert_survives_encoding_and_decoding(written: list[list[Block]]) -> None:
    headers = [
        HEADER._replace(slot=index, shard_key=-index, database_id=2**40 + index) for index in range(len(written))
    ]
    payload = encode_shards(list(zip(headers, written, strict=True)))
    kind, header = decode_header(payload)
    assert (kind, header) == (EntryKind.INSERT_SHARDS, EntryHeader(HEADER.request))
    assert shard_headers(kind, header, payload) == headers
    read = decode_points(kind, payload, strict=True)
    assert [[rows_of(block) for block in shard] for shard in read] == [
        [rows_of(original) for original in shard] for shard in written
    ]
    size = sum(SHARD_HEADER_BYTES + sum(map(encoded_bytes, shard)) for shard in written)
    assert len(payload) - size <= ENTRY_BYTES_MAX - ENTRY_POINTS_BYTES_MAX


def test_decoded_arrays_share_the_payload_memory_and_keep_their_byte_order() -> None:
    shape = shape_of(("a", "b", "c"), (DataType.DOUBLE, DataType.INT32, DataType.TEXT))
    columns = [
        Column(DataType.DOUBLE, np.arange(3, dtype=">f8")),
        Column(DataType.INT32, np.arange(3, dtype="<i4"), np.array([True, False, True])),
        Column(DataType.TEXT, TextColumn.of([b"xx", b"", b"y"])),
    ]
    payload = encode_insert(HEADER, [Tablet("root.sg.d", shape, np.arange(3, dtype=">i8"), columns)])
    block = decode(payload).blocks[0]
    assert isinstance(block, Tablet)
    assert block.shape is shape
    whole = np.frombuffer(payload, np.uint8)
    for array in (block.times, block.columns[0].values, block.columns[1].values):
        assert isinstance(array, np.ndarray)
        assert np.shares_memory(array, whole)
    assert [column.values.dtype.byteorder for column in block.columns[:2]] == [">", "="]
    assert payload.count(np.arange(3, dtype=">f8").tobytes()) == 1


BODIES: list[EntryBody] = [
    EnsureSeries("root.sg", (SeriesSpec.default("root.sg.d.s", DataType.TEXT),)),
    EnsureSets("root.sg", (("s", DataType.TEXT, Encoding.PLAIN, Compressor.LZ4, ()),), (((0,), ("root.sg.d",)),)),
    CreateSeriesEntry(
        "root.sg",
        (
            SeriesSpec(
                "root.sg.d.é", DataType.FLOAT, Encoding.RLE, alias="a", tags={"k": "v"}, attributes={}, properties={}
            ),
        ),
    ),
    AlterSeries("root.sg.d.s", SeriesChange.rename("a", "b")),
    ListUndoSteps(7),
    ForgetUndoSteps((7, 8)),
    ListWatches(7, ((3, 1),)),
    RetractNotes(7, ((3, 1), (4, 2))),
    ForgetWatches((7, 8)),
    SealDatabase(("f1",)),
    BeginStatement(),
    StageSteps(7, ("eAEDAAAAAAE=",), commit=True),
    AbortStatement(7),
    RunStep(7, 2),
    BeginCorrection(7, CorrectionSource("ab", "SET é = 1", False, "UTC", 9)),
    StageRows(7, ("KLUv/Q==",), commit=True, remaining_from=-5),
    StepWritten(7, 2),
    ForgetCorrections(),
    RestoreCorrection(CorrectionSource("cd", "WHERE t > 1", True, "UTC", 9), None),
    OpenReceipt(Receipt(2**62, 3, "ab", 7, 9, is_committed=True), replaces=5),
    FindReceipts("ab"),
    SettleReceipts((2**62,), (5, 6)),
    SetAttributes("r", {"1": {"root.$1.va": "é", "root.$1.vb": None}}),
    BeginCleanup(3, (-1, 4), bytes(range(8))),
    MarkShards(3, ((-1, 17, 2),), 5),
    CloseShards(3, ((-1, 17, 2),), (-1,)),
    RemoveDevices(3, ("root.sg.d",), with_attributes=True),
    EndCleanup(3, (-1,)),
    ClaimChanges(TrackedSource((5,), ("2",), 10, 1, "v")),
    ReleaseChanges((1, 2, 3), ((1, 10),), ((-5, 30),)),
    ClaimLinkChanges(9, (TrackedTable(7, (5,), "v", True),), 60_000, 12),
    ReleaseLinkChanges(9, (1, 2, 3), ((7, TableChanges(deleted=((1, 10),), attributes=True)),)),
    ReleaseLinkChanges(
        9, (1, 2, 3), (), (), ((7, (part_of(deleted_series([PathPattern.parse("root.a")], 1, 9), 2, 5, ("s",)),)),)
    ),
    ForgetLinkTrackers(((9, 7),)),
    Expire(5, (SparedRows(9, 7, -3, TableChanges(history=((1, 10),))),)),
    ListPartition(17),
    OpenShard(3, 4),
    InstallShard(OpenShard(3, 4), 77, InstalledCounts(4, 2, 2, 1)),
    DeleteIntent(IntentKind.RANGE, (PathPattern.parse("root.sg.d*"),), -5, 5, -1, 0),
    DeleteInShard(4, 3, DeleteIntent(IntentKind.TIMESERIES, (PathPattern.exact("root.sg.d.s"),)), OpenShard(1, 2)),
    DeleteRetire(4),
    OwnSlots(((0, 3_333, 1), (9_000, 9_999, 2)), 88),
    OwnSlots(((7, 7, 3),), 95, 91),
    DropDatabaseEntry(90),
    Expire(-7),
    ExpirePaths(r"root\.a\..+", -7, (-1, 3)),
    Fence(91, ((7, 7, 3),), 91),
    ImportPart(91, ((7, 7, 3), (9, 12, 4)), 2**63 - 1, 2, 3, bytes(range(256))),
    MoveReady(91, 2**62),
    DropSlots(((7, 7, 3),), 95),
    DiscardImport(91),
    Dissolve(99),
]


@pytest.mark.parametrize("body", BODIES, ids=lambda body: body.kind.name)
def test_entry_body_survives_encoding_and_decoding(body: EntryBody) -> None:
    payload = encode(HEADER._replace(request=NO_REQUEST), body)
    kind, header, decoded_blocks, read = decode(payload)
    assert (kind, header.request, decoded_blocks) == (body.kind, NO_REQUEST, [])
    assert read == body


def test_sample_bodies_cover_every_entry_kind() -> None:
    assert {body.kind for body in BODIES} | INSERTS | {EntryKind.CHANGE_ROWS} == set(EntryKind)


def test_row_change_survives_encoding_and_decoding() -> None:
    change = RowChange(5, 2**40, 3, True)
    rows = RowBlock("root.$1.va", shape_of(("f1",), (DataType.INT32,)), bytes(8) + b"\x01" + bytes(4))
    payload = encode_row_change(HEADER, change, [rows])
    decoded, blocks = decode_change(payload, HEADER_BYTES, strict=True)
    assert (decoded, encode_row_change(HEADER, decoded, blocks)) == (change, payload)
    for length in range(HEADER_BYTES, len(payload)):
        with pytest.raises(CorruptData):
            decode_change(payload[:length], HEADER_BYTES, strict=True)


def mutated(payload: bytes, random_: random.Random) -> bytes:
    data = bytearray(payload)
    mutation = random_.randrange(4)
    if mutation == 0:
        return bytes(data[: random_.randrange(len(data))])
    if mutation == 1:
        index = random_.randrange(len(data))
        return bytes(data[:index]) + random_.randbytes(random_.randrange(1, 9)) + bytes(data[index:])
    for _ in range(random_.randrange(1, 4)):
        data[random_.randrange(2 if mutation == 2 else 0, len(data))] = random_.choice([0, 1, 127, 128, 255, 34, 91])
    return bytes(data)


def test_decoding_a_mutated_entry_raises_only_corrupt_data(insert_payloads: list[bytes]) -> None:
    random_ = random.Random(5)
    good = insert_payloads + [encode(HEADER, body) for body in BODIES]
    refused = 0
    for _ in range(6_000):
        payload = mutated(random_.choice(good), random_)
        try:
            decode(payload, strict=True)
        except CorruptData:
            refused += 1
    assert refused > 2_000


@pytest.mark.parametrize(
    ("at", "value"), [(0, 2), (1, 0), (1, 200)], ids=["newer version", "kind zero", "unknown kind"]
)
def test_entry_with_unknown_version_or_kind_is_rejected(at: int, value: int) -> None:
    payload = bytearray(encode(HEADER, DeleteRetire(1)))
    payload[at] = value
    with pytest.raises(CorruptData):
        decode_header(bytes(payload))


def test_strict_decoding_rejects_invalid_cell_values() -> None:
    text = shape_of(("t",), (DataType.TEXT,))
    for cells_ in ([b"\xff"], ["é".encode()[:1], "é".encode()[1:]], [b"\x80", b"a"]):
        column = Column(DataType.TEXT, TextColumn.of(cells_))
        payload = encode_insert(HEADER, [Tablet("d", text, np.arange(len(cells_)), [column])])
        decode(payload)
        with pytest.raises(CorruptData, match="UTF-8"):
            decode(payload, strict=True)
    flag = shape_of(("b",), (DataType.BOOLEAN,))
    column = Column(DataType.BOOLEAN, np.array([2], np.uint8).view(np.bool_))
    with pytest.raises(CorruptData, match="neither true nor false"):
        decode(encode_insert(HEADER, [Tablet("d", flag, np.arange(1), [column])]), strict=True)
    packed = np.zeros(1, flag.row_dtype).tobytes()[:8] + b"\x05\x01"
    with pytest.raises(CorruptData, match="does not match the types"):
        decode(encode_insert(HEADER, [RowBlock("d", flag, packed)]), strict=True)


def test_encoding_an_inconsistent_block_raises_invariant_violation() -> None:
    shape = shape_of(("a",), (DataType.INT32,))
    with pytest.raises(InvariantViolation):
        encode_insert(
            HEADER, [Tablet("d", shape, np.arange(2), [Column(DataType.INT32, np.arange(3, dtype=np.int32))])]
        )
    with pytest.raises(InvariantViolation):
        encode_insert(HEADER, [RowBlock("d", shape, b"")])
