"""The insert path from Thrift frame to log entry, compared with a model that applies one cell at a time."""

from __future__ import annotations

import asyncio
import random
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.blocks import RowBlock, Shape, device_numbers
from iotdb_cluster.common.errors import CallerError, Moved, StaleSchema, Status
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.client_handler import request_error
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, ResolvedColumns, WriteOptions
from iotdb_cluster.coordinator.write.names import parse_blocks
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.entries import INSERTS, decode_header, decode_points, shard_headers
from iotdb_cluster.data.splitting import split_into_entries
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.meta import LEVEL
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import BINARY, COMPACT, MalformedMessage, Wire
from iotdb_cluster.rpc.ingest.decoder import InsertDecoder
from iotdb_cluster.rpc.ingest.values import InsertCall
from iotdb_cluster.runtime.tasks import Tasks
from tests.coordinator.write.test_insert_routing import INTERVAL, SETTINGS, FakeCatalog, FakeProposals
from tests.support.raft_drivers import context_of, run_virtual, world_of

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, BLOB, NULL = 0, 1, 2, 3, 4, 5, 8, 10, 254
FORMATS = {BOOLEAN: "?", INT32: "i", INT64: "q", FLOAT: "f", DOUBLE: "d", TIMESTAMP: "q"}
NOW, TTL = 1_000, 990  # in root.b, times below 10 have expired
GROUPS = {"a": DatabaseRef(1, "root.a", None), "b": DatabaseRef(2, "root.b", TTL)}
ALIAS, WIDENED = {"alias": "s0"}, (INT32, INT64)
Points = dict[tuple[str, str, int], Any]


@dataclass
class Item:
    """A record (one time) or a tablet. A None is an ignored cell of a record, or a null of a tablet."""

    device: str
    names: list[str]
    codes: list[int]
    times: list[int]
    rows: list[list[Any]]
    corrupt: Callable[[bytes], bytes] | None = None


def value(rng: random.Random, code: int) -> Any:
    if code in (TEXT, BLOB):
        return rng.choice(["", "ok", "\0\0\0\x0b", "é" * rng.randrange(150)]).encode() + b"\xff" * (code == BLOB)
    return (
        rng.random() < 0.5
        if code == BOOLEAN
        else rng.randrange(-999, 999) / 4
        if code in (FLOAT, DOUBLE)
        else rng.randrange(-999, 999)
    )


def cell(code: int, content: Any) -> bytes:
    if code in (TEXT, BLOB):
        return struct.pack(">i", len(content or b"")) + (content or b"")
    return struct.pack(">" + FORMATS[code], content or 0)


def random_items(rng: random.Random, models: list[dict[str, int]], tablets: bool) -> list[Item]:
    missing, disorder = rng.choice([0, 0.1, 0.4]), rng.choice([0, 0, 0.05])
    devices, times = rng.choice([1, 5, 60]), rng.choice([3, 3 * INTERVAL])
    items = []
    for _ in range(rng.choice([1, 5, 30, 120])):
        number = rng.randrange(devices)
        model = rng.choice(models) if rng.random() < disorder else models[number % len(models)]
        names = [name for name in model if rng.random() >= missing] or list(model)[:1]
        if rng.random() < disorder:
            rng.shuffle(names)
        codes = [model[name] for name in names]
        size = rng.choice([1, 1, 1, 2, 9, 130 if rng.random() < 0.1 else 3]) if tablets else 1
        rows = [[None if rng.random() < missing / 4 else value(rng, code) for code in codes] for _ in range(size)]
        leaf = f"`d{number}`" if rng.random() < disorder else f"d{number}"
        device = "root.c.d" if rng.random() < disorder else f"root.{'ab'[number % 3 == 2]}.{leaf}"
        names = [f"`{name}`" if rng.random() < disorder / 5 else name for name in names]
        item = Item(device, names, codes, [8 + rng.randrange(times) for _ in rows], rows)
        if rng.random() < disorder:
            item.corrupt = rng.choice([lambda data: data[:-1], lambda data: data + b"\7", lambda _: b""])
        elif rng.random() < disorder and TEXT in codes:
            rows[0][codes.index(TEXT)], item.corrupt = b"\xc3", lambda data: data
        items.append(item)
    return items


def record_bytes(item: Item) -> bytes:
    cells = zip(item.codes, item.rows[0], strict=True)
    return b"".join(
        bytes([NULL]) if content is None else bytes([code]) + cell(code, content) for code, content in cells
    )


def tablet_bytes(item: Item) -> bytes:
    columns = list(zip(*item.rows, strict=True))
    data = b"".join(cell(code, content) for code, column in zip(item.codes, columns, strict=True) for content in column)
    if any(None in column for column in columns):
        for column in columns:
            bits = sum((content is None) << row for row, content in enumerate(column))
            data += b"\1" + bits.to_bytes(len(column) // 8 + 1, "little") if bits else b"\0"
    return data


def frame_of(wire: Wire, items: Sequence[Item], tablets: bool) -> tuple[str, bytes]:
    values = [(item.corrupt or bytes)((tablet_bytes if tablets else record_bytes)(item)) for item in items]
    lists = [item.device for item in items], [item.names for item in items], values
    idl = client()
    if not tablets:
        request = idl.TSInsertRecordsReq(1, *lists, [item.times[0] for item in items])
        return "insertRecords", encode(wire, idl.TSIService.insertRecords_args(request))
    times = [struct.pack(f">{len(item.times)}q", *item.times) for item in items]
    request = idl.TSInsertTabletsReq(
        1, *lists, times, [item.codes for item in items], [len(item.times) for item in items]
    )
    return "insertTablets", encode(wire, idl.TSIService.insertTablets_args(request))


@dataclass
class Schema:
    """A fake schema that records the type of each series, by device and measurement.

    The first write decides the type; INT32 can be written to INT64; root.c cannot be written.
    """

    types: dict[tuple[str, str], int] = field(default_factory=dict)
    lookups: int = 0

    def check(self, device: str, names: Sequence[str], codes: Sequence[int]) -> tuple[dict[str, int], str | None]:
        """Return the column that is stored in each series, and the error."""
        kept, wrong = {}, []
        for column, (name, code) in enumerate(zip(names, codes, strict=True)):
            existing = self.types.setdefault((device, ALIAS.get(name, name)), int(code))
            if existing == code or (code, existing) == WIDENED:
                kept[ALIAS.get(name, name)] = column
            else:
                wrong.append(name)
        return kept, f"{device}: {wrong}" if wrong else None

    async def resolve(self, requests: Sequence[tuple[Shape, Sequence[str]]], *_: Any) -> list[list[Any]]:
        self.lookups += 1
        assert all(len(set(devices)) == len(devices) for _, devices in requests)
        return [[self._resolved(device, shape) for device in devices] for shape, devices in requests]

    def _resolved(self, device: str, shape: Shape) -> ResolvedColumns | CallerError:
        group = GROUPS.get(device.split(".")[1])
        if group is None:
            return CallerError(Status.NO_PERMISSION, device)
        kept, error = self.check(device, shape.measurements, shape.client_types)
        casts = tuple(ClientType(self.types[device, name]) for name in kept)
        if tuple(kept) == shape.measurements and casts == shape.client_types:
            return ResolvedColumns(group, 1, None, None)
        failure = None if error is None else CallerError(Status.STORAGE_ENGINE_ERROR, error)
        return ResolvedColumns(group, 1, tuple(kept.values()), failure, tuple(kept), casts)


def apply_to_model(schema: Schema, points: Points, item: Item, tablet: bool) -> str | None:
    """Apply a valid item and return its error."""
    device = item.device.replace("`", "")
    columns = [column for column in range(len(item.names)) if tablet or item.rows[0][column] is not None]
    if not columns or device.startswith("root.c"):
        return device if columns else None
    names = [item.names[column].strip("`") for column in columns]
    kept, error = schema.check(device, names, [item.codes[column] for column in columns])
    for time, row in zip(item.times, item.rows, strict=True):
        if kept and device.startswith("root.b") and time < NOW - TTL:
            error = error or "expired"
            continue
        for name, index in kept.items():
            content, code = row[columns[index]], item.codes[columns[index]]
            if content is not None:
                points[device, name, time] = content.decode("latin-1").encode() if code == BLOB else content
    return error


class TwoDatabases(FakeCatalog):
    def current(self, database: DatabaseRef) -> DatabaseRef:
        return database


class Log(FakeProposals):
    """Applies the entries of a call in random order, and refuses some so that they are planned again."""

    def __init__(self, rng: random.Random, refusals: float) -> None:
        super().__init__(lambda *_: None)
        self.rng, self.refusals = rng, refusals
        self.points: Points = {}
        self.blocks = 0

    async def propose_together(self, group: Any, wanted: Sequence[ProposedEntry], deadline: Deadline) -> list[Any]:
        payloads = [entry.payload(RequestId(1, 1, 1, 1)) for entry in wanted]
        if decode_header(payloads[0])[0] not in INSERTS:
            return await super().propose_together(group, wanted, deadline)
        await asyncio.sleep(0)
        order = self.rng.sample(range(len(payloads)), len(payloads))
        outcomes = {index: self._apply(payloads[index]) for index in order}
        return [outcomes[index] for index in range(len(payloads))]

    def _apply(self, payload: bytes) -> Any:
        if self.rng.random() < self.refusals:
            return self.rng.choice([Moved("moved"), StaleSchema("stale")])
        kind, header = decode_header(payload)
        for shard, blocks in zip(
            shard_headers(kind, header, payload), decode_points(kind, payload, strict=True), strict=True
        ):
            for block in blocks:
                self.blocks += 1
                tablet = block.to_tablet() if isinstance(block, RowBlock) else block
                names, numbers = device_numbers(tablet)
                assert {GROUPS[name.split(".")[1]].id for name in names} == {shard.database_id}
                assert set((tablet.times // INTERVAL).tolist()) == {shard.shard_key}
                for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
                    for number, time, content in zip(numbers, tablet.times.tolist(), column.tolist(), strict=True):
                        if content is not None:
                            self.points[names[number], name, time] = content
        return "done"


class Pipeline:
    """The decoder and the coordinator, between a schema and a log in memory."""

    def __init__(self, rng: random.Random, refusals: float = 0) -> None:
        self.world, self.schema, self.log, self.decoder = (
            world_of(1),
            Schema(),
            Log(rng, refusals),
            InsertDecoder(),
        )
        self.node = context_of(self.world, proposals=self.log, settings=SETTINGS, tasks=Tasks(pytest.fail))
        self.node.meta.state.cluster.level = LEVEL
        self.writer = BlockWriter(self.node, TwoDatabases(), self.schema)

    async def insert(
        self, wire: Wire, items: Sequence[Item], tablets: bool = False
    ) -> tuple[InsertCall, dict[int, str]]:
        """Return the decoded call, and the errors of the items that the decoder accepted."""
        method, frame = frame_of(wire, items, tablets)
        insert = self.decoder.decode(wire, method, bytearray(frame), 0)
        batch = parse_blocks(insert.blocks, modern=True)
        failures = await self.writer.insert(batch, NOW, Deadline(self.world, 60_000), WriteOptions(V1_0))
        parts = (
            request_error(failures, insert.blocks, insert.kind).parts if failures else [None] * len(insert.block_items)
        )
        errors = {item: error for item, error in zip(insert.block_items, parts, strict=True) if error is not None}
        return insert, {
            item: "expired" if error.code is Status.OUT_OF_TTL else error.message for item, error in errors.items()
        }


def random_models(rng: random.Random) -> list[dict[str, int]]:
    names = [*(f"s{number}" for number in range(12)), "eleven_long", "twenty_four_letters_long", "x" * 300]
    codes = rng.choice([[DOUBLE], [INT32, INT64, BOOLEAN], [*FORMATS, TEXT, TEXT, BLOB]])
    usual = {name: rng.choice(codes) for name in names}
    models = []
    for _ in range(rng.choice([1, 2, 6])):
        own = rng.sample(names[: rng.choice([12, 15])], rng.choice([1, 3, 11]))
        model = {name: usual[name] if rng.random() < 0.9 else rng.choice(codes) for name in own}
        models.append({"alias" if name == "s0" and rng.random() < 0.3 else name: code for name, code in model.items()})
    return models


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 120, 40))
def test_bulk_inserts_match_a_row_by_row_model(first_seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(seed: int) -> None:
        rng = random.Random(seed)
        entry_bytes = rng.choice([5_000, 1 << 22])
        monkeypatch.setattr("iotdb_cluster.coordinator.write.parts.ENTRY_POINTS_BYTES_MAX", entry_bytes - 128)
        monkeypatch.setattr("iotdb_cluster.coordinator.write.shared_entries.ENTRY_POINTS_BYTES_MAX", entry_bytes)
        monkeypatch.setattr(
            "iotdb_cluster.coordinator.write.parts.split_into_entries",
            lambda pieces: split_into_entries(pieces, entry_bytes),
        )
        monkeypatch.setattr("iotdb_cluster.rpc.ingest.batches.BATCH_ITEMS_MAX", rng.choice([50, 16_384]))
        pipeline = Pipeline(rng, rng.choice([0, 0.3]))
        schema, points, models = Schema(), {}, random_models(rng)
        for model in models:  # the model does not decide between a name and its alias for a new series
            for number in range(60) if "alias" in model else ():
                for types in (schema.types, pipeline.schema.types):
                    types[f"root.{'ab'[number % 3 == 2]}.d{number}", "s0"] = model["alias"]
        for _ in range(4):
            wire, tablets = rng.choice([BINARY, COMPACT]), rng.random() < 0.4
            items = random_items(rng, models, tablets)
            insert, errors = await pipeline.insert(wire, items, tablets)
            invalid, expected = {}, {}
            for number, item in enumerate(items):
                if item.corrupt is not None:
                    alone = InsertDecoder().decode(wire, *frame_of(wire, [item], tablets), 0)
                    if alone.errors:
                        invalid[number] = alone.errors[0].message
                        continue
                if (error := apply_to_model(schema, points, item, tablets)) is not None:
                    expected[number] = error
            assert {number: error.message for number, error in insert.errors.items()} == invalid, seed
            assert errors == expected, seed
            assert pipeline.schema.types == schema.types, seed
            assert pipeline.log.points == points, seed

    for seed in range(first_seed, first_seed + 40):
        run_virtual(lambda seed=seed: run(seed))


def fleet_tick(rng: random.Random, time: int, missing: float) -> list[Item]:
    """Return a row for each of 400 devices of four models."""
    items = []
    for number in rng.sample(range(400), 400):
        model = {f"m{number % 4}_{column}": column % 6 for column in range(10)}
        names = [name for name in model if rng.random() >= missing]
        row = [value(rng, model[name]) for name in names]
        items.append(Item(f"root.a.d{number}", names, [model[name] for name in names], [time], [row]))
    return items


@pytest.mark.parametrize("tablets", [False, True])
@pytest.mark.parametrize("wire", [BINARY, COMPACT], ids=["binary", "compact"])
def test_sparse_rows_share_one_block_per_device_model_without_extra_schema_lookups(wire: Wire, tablets: bool) -> None:
    async def run() -> None:
        rng = random.Random(1)
        pipeline = Pipeline(rng)
        await pipeline.insert(wire, fleet_tick(rng, 20, 0), tablets)
        _, errors = await pipeline.insert(wire, fleet_tick(rng, 21, 0.1), tablets)
        assert not errors
        assert pipeline.schema.lookups == 1
        assert pipeline.log.blocks <= 2 * 4 + 4  # a row with very few cells may get a block of its own

    run_virtual(run)


def test_narrow_records_are_not_padded_to_the_width_of_much_wider_ones() -> None:
    widths, idl = [4] * 2_000 + [8, 16, 32, 64, 128, 256, 512, 1_024], client()
    request = idl.TSInsertRecordsReq(
        1,
        [f"root.a.d{number}" for number in range(len(widths))],
        [[f"s{column}" for column in range(width)] for width in widths],
        [(b"\4" + struct.pack(">d", 1)) * width for width in widths],
        [1] * len(widths),
    )
    frame = encode(BINARY, idl.TSIService.insertRecords_args(request))
    blocks = InsertDecoder().decode(BINARY, "insertRecords", frame, 0).blocks
    assert sum(map(len, blocks)) == len(widths)
    assert sum(len(block) * len(block.shape) for block in blocks) <= 10 * sum(widths)


def test_path_ttls_expire_exactly_their_devices() -> None:
    async def run() -> None:
        pipeline = Pipeline(random.Random(1))
        rules = pipeline.node.meta.state.ttl_rules
        for path, ttl in {"root.a.x.**": 950, "root.a.x.d1": None, "root.a.y.d2": 900, "root.b.y.**": None}.items():
            rules.set(path, ttl)
        oldest = {
            f"root.{parent}.d{number}": limit
            for parent, limit in {"a.x": 50, "a.y": 0, "b.x": 10, "b.y": 0}.items()
            for number in range(3)
        }
        oldest |= {"root.a.x.d1": 0, "root.a.y.d2": 100}
        items = [Item(device, ["s"], [INT32], [time], [[time]]) for time in (5, 49, 50, 150) for device in oldest]
        _, errors = await pipeline.insert(BINARY, items)
        assert set(errors) == {number for number, item in enumerate(items) if item.times[0] < oldest[item.device]}
        assert set(pipeline.log.points) == {
            (item.device, "s", item.times[0]) for number, item in enumerate(items) if number not in errors
        }

    run_virtual(run)


@pytest.mark.parametrize("refusals", [0, 0.3])
def test_concurrent_calls_share_blocks_and_each_gets_its_own_errors(refusals: float) -> None:
    def call(first_time: int, names: list[str]) -> list[Item]:
        devices = [f"root.{'ab'[number % 2]}.d{number}" for number in range(6)]
        codes = [INT32] * len(names)
        return [
            Item(device, names, codes, [first_time + 5 * step], [[step] * len(names)])
            for step in range(2)
            for device in devices
        ]

    async def run() -> None:
        pipeline = Pipeline(random.Random(1), refusals)
        calls = [call(50, ["s"]), *(call(time, ["s"]) for time in (1, 2, 3, 9, 30)), *[call(40, ["s", "t"])] * 3]
        pipeline.schema.types["root.a.d2", "t"] = DOUBLE
        results = [await pipeline.insert(BINARY, calls[0])]
        pipeline.log.blocks = 0
        results += await asyncio.gather(*(pipeline.insert(BINARY, items) for items in calls[1:6]))
        if not refusals:
            assert pipeline.log.blocks == 3  # the first call, whose rows for root.b have expired, and all others
        results += await asyncio.gather(*(pipeline.insert(BINARY, items) for items in calls[6:]))
        schema, points = Schema({("root.a.d2", "t"): DOUBLE}), {}
        for items, (_, errors) in zip(calls, results, strict=True):
            expected = {number: apply_to_model(schema, points, item, False) for number, item in enumerate(items)}
            assert errors == {number: error for number, error in expected.items() if error}
        assert pipeline.log.points == points

    run_virtual(run)


def test_the_series_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.coordinator.write.series_cache.DEVICES_MAX", 300)
    monkeypatch.setattr("iotdb_cluster.coordinator.write.series_cache._EVICTION_BATCH", 10)

    async def run() -> None:
        rng = random.Random(1)
        pipeline = Pipeline(rng)
        for time in (20, 21):
            items = fleet_tick(rng, time, 0)
            _, errors = await pipeline.insert(BINARY, items)
            assert not errors
            assert 200 < sum(pipeline.writer.has_series(item.device, item.names) for item in items) <= 300
        assert len(pipeline.log.points) == 2 * 400 * 10

    run_virtual(run)


@pytest.mark.parametrize("tablets", [False, True])
@pytest.mark.parametrize("wire", [BINARY, COMPACT], ids=["binary", "compact"])
def test_corrupt_frames_decode_in_bulk_as_they_do_one_by_one(
    wire: Wire, tablets: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def outcome(frame: bytes) -> Any:
        try:
            insert = InsertDecoder().decode(wire, method, frame, 0)
        except MalformedMessage as error:
            return str(error)
        cells = []
        for block in insert.blocks:
            tablet = block.to_tablet() if isinstance(block, RowBlock) else block
            names, numbers = device_numbers(tablet)
            for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
                rows = zip(numbers, tablet.times.tolist(), column.tolist(), strict=True)
                cells += [
                    (names[number], name, time, repr(content)) for number, time, content in rows if content is not None
                ]
        return sorted(cells), {item: error.message for item, error in insert.errors.items()}, insert.row_items

    rng = random.Random(2)
    items = [
        replace(item, rows=[[b"t" if isinstance(content, bytes) else content for content in item.rows[0]]])
        for item in fleet_tick(rng, 20, 0.2)[:26]
    ]
    method, intact = frame_of(wire, items, tablets)
    frames = [intact[: rng.randrange(len(intact))] for _ in range(10)]
    for _ in range(60):
        frame = np.frombuffer(intact, np.uint8).copy()
        frame[rng.randrange(len(frame))] = rng.choice([0, 1, 5, 11, 128, 254, 255])
        frames.append(frame.tobytes())
    in_bulk = list(map(outcome, frames))
    monkeypatch.setattr("iotdb_cluster.rpc.ingest.lists._BULK_MIN", 1 << 40)
    monkeypatch.setattr("iotdb_cluster.rpc.ingest.batches.BATCH_ITEMS_MIN", 1 << 40)
    assert in_bulk == list(map(outcome, frames))


def parse_record(names: Sequence[str], data: bytes) -> list[tuple[str, str]] | None:
    """Return (name, repr of the value) of a record's typed cells, or None if it is invalid or has untyped ones."""
    cells, offset = [], 0
    try:
        for name in names:
            code, offset = data[offset], offset + 1
            if code in (TEXT, BLOB, 11):
                (length,) = struct.unpack_from(">I", data, offset)
                (text,), offset = struct.unpack_from(f"{length}s", data, offset + 4), offset + 4 + length
                cells.append((name, repr(text.decode("latin-1" if code == BLOB else "utf-8").encode())))
            elif code != NULL:
                layout = struct.Struct(">" + {**FORMATS, BOOLEAN: "B", 9: "i"}[code])
                (number,), offset = layout.unpack_from(data, offset), offset + layout.size
                cells.append((name, repr(number == 1 if code == BOOLEAN else number)))
    except IndexError, KeyError, struct.error, UnicodeDecodeError:
        return None
    return cells if names and offset == len(data) else None


@pytest.mark.parametrize("wire", [BINARY, COMPACT], ids=["binary", "compact"])
def test_records_decode_as_with_the_generic_thrift_decoder(wire: Wire) -> None:
    rng, decoder, decoded = random.Random(3), InsertDecoder(), 0
    items = [
        replace(item, rows=[[content[:4] if isinstance(content, bytes) else content for content in item.rows[0]]])
        for item in fleet_tick(rng, 20, 0.2)[:26]
    ]
    method, intact = frame_of(wire, items, tablets=False)
    for changes in [0, *[1, 2] * 50]:
        frame = bytearray(intact)
        for _ in range(changes):
            frame[rng.randrange(len(frame))] = rng.choice([0, 1, 4, 5, 10, 11, 128, 254, 255])
        try:
            request = decode(wire, client().TSIService.insertRecords_args, frame, 0).req
        except MalformedMessage:
            with pytest.raises(MalformedMessage):
                decoder.decode(wire, method, frame, 0)
            continue
        insert, decoded = decoder.decode(wire, method, frame, 0), decoded + 1
        lists = request.deviceIds, request.measurementsList, request.valuesList, request.timestamps
        if len(set(map(len, lists))) > 1:
            assert list(insert.errors) == [-1]
            continue
        expected, actual = {}, dict.fromkeys([*insert.errors, *insert.row_items])
        for number, (device, names, values, time) in enumerate(zip(*lists, strict=True)):
            cells = parse_record(names, values)
            if cells != []:
                expected[number] = cells and (device, time, sorted(cells))
        numbers = iter(insert.block_items)
        for block in insert.blocks:
            tablet = block.to_tablet() if isinstance(block, RowBlock) else block
            devices, indexes = device_numbers(tablet)
            rows = zip(*[column.tolist() for column in tablet.columns], strict=True)
            for index, time, row in zip(indexes, tablet.times.tolist(), rows, strict=True):
                cells = zip(tablet.shape.measurements, row, strict=True)
                cells = sorted((name, repr(content)) for name, content in cells if content is not None)
                actual[next(numbers)] = devices[index], time, cells
        assert actual == expected
    assert decoded > 30
