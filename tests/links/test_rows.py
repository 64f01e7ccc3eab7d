"""Blocks, pages, checksums and differences, compared with a dictionary model."""

import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
import zstandard

from iotdb_cluster.common.blocks import Block, Devices, Tablet
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packed_cells import PACKERS, null_cell, pack_time, packed_rows
from iotdb_cluster.common.sparse_columns import compact
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.links import pages
from iotdb_cluster.links.blocks import OutdatedBlocks, rows_of_blocks
from iotdb_cluster.links.checksums import cell_checksums, cells_of
from iotdb_cluster.links.differences import compare
from iotdb_cluster.links.page_values import Integers, Strings, ValueDecoder
from iotdb_cluster.links.pages import OutdatedColumns, RowDecoder, RowEncoder, UnknownDevices, decoded_bytes
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import Grid
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.layout import device_of_tags
from iotdb_cluster.tables.rows import stored_shape
from tests.support.link_rows import Write, mapping_of, model_of_rows, model_of_writes, random_writes

FIELDS = {kind.name.lower(): kind for kind in ClientType}
WIDER = {"int32": ClientType.DOUBLE, "float": ClientType.DOUBLE}
WIDE = {f"s{number}": ClientType.DOUBLE for number in range(40)}
GRID = Grid(4, 3, 10, 60)


def table_of(number: int, tags: Sequence[str], fields: dict[str, ClientType]) -> Table:
    columns = [("time", ClientType.TIMESTAMP, Category.TIME)]
    columns += [(name, ClientType.STRING, Category.TAG) for name in tags]
    columns += [(name, kind, Category.FIELD) for name, kind in fields.items()]
    numbered = tuple(TableColumn(*column, id=index) for index, column in enumerate(columns))
    return Table("plant", "m", numbered, number, next_column_id=len(columns))


def ends(fields: dict[str, ClientType], factor: int = 1, wider: dict | None = None) -> list[TableMapping]:
    """Return the mappings of an edge and a center whose tables differ in ids, in order, and by more tags."""
    edge = mapping_of(table_of(1, ["k", "j"], fields), factor=factor, wider=wider)
    center = table_of(7, ["site", "j", "unlinked", "k"], dict(reversed(edge.types.items())))
    return [edge, mapping_of(center, site="north.1")]


def block_of(rng: random.Random, table: Table, writes: Sequence[Write]) -> Block:
    """Return some writes as packed rows or as a tablet, which may be big-endian or sparse."""
    fields = [field for field in table.fields if any(field.name in values for _, _, values in writes)]
    shape = stored_shape(fields)
    tags = [[None if row[tag.name] is None else row[tag.name].encode() for tag in table.tags] for row, _, _ in writes]
    devices = [device_of_tags(table.storage_path, row) for row in tags]
    rows = [[*(values.get(field.name) for field in fields), True] for _, _, values in writes]
    if rng.random() < 0.5:
        cells = []
        for (_, time, _), row in zip(writes, rows, strict=True):
            cells.append(pack_time(time))
            for kind, value in zip(shape.types, row, strict=True):
                stored = value.encode() if isinstance(value, str) else value
                cells.append(null_cell(kind) if value is None else PACKERS[kind](stored))
        return packed_rows(devices, shape, cells, nullable=True)
    columns = [Column.of(kind, own) for kind, own in zip(shape.types, zip(*rows, strict=True), strict=True)]
    for column in columns:
        if column.type is not DataType.TEXT and rng.random() < 0.5:
            column.values = column.values.astype(column.type.wire_dtype)
    return Tablet(Devices(devices), shape, np.array([time for _, time, _ in writes], ">i8"), [*map(compact, columns)])


def rows_of(rng: random.Random, mapping: TableMapping, writes: Sequence[Write], since: int = INT64_MIN) -> LinkRows:
    blocks = []
    while writes:
        count = rng.choice([1, 1, 3, 100, 500])
        blocks.append(block_of(rng, mapping.table, writes[:count]))
        writes = writes[count:]
    return rows_of_blocks(mapping, blocks, since) or LinkRows()


def sent(edge: TableMapping, center: TableMapping, rows: LinkRows) -> LinkRows:
    return RowDecoder().decode(center, RowEncoder().encode(edge, rows))


@pytest.mark.parametrize("seed", range(24))
def test_blocks_arrive_as_their_latest_values(seed: int) -> None:
    rng = random.Random(seed)
    factor = rng.choice([1, 1_000])
    edge, center = ends(FIELDS | WIDE if seed % 4 == 0 else FIELDS, factor, rng.choice([None, WIDER]))
    times = rng.choice([range(30), range(0, 10**9, 1_000), [-(2**63 // factor), INT64_MAX // factor, 0, 5]])
    encoder, decoder = RowEncoder(), RowDecoder()
    for count in (1, 20, 400, 20):
        writes = random_writes(rng, edge.table, count, times)
        since = rng.choice([INT64_MIN, INT64_MIN, 5])
        expected = model_of_writes(edge, [write for write in writes if write[1] >= since])
        rows = rows_of(rng, edge, writes, since)
        assert model_of_rows(edge, rows) == expected
        page = encoder.encode(edge, rows)
        arrived = decoder.decode(center, page)
        assert model_of_rows(center, arrived) == expected
        assert rows.nbytes <= decoded_bytes(page)
        assert cell_checksums(center, arrived, GRID).tolist() == cell_checksums(edge, rows, GRID).tolist()
        keep = np.array([rng.random() < 0.3 for _ in expected], np.bool_)
        kept = {key: row for (key, row), flag in zip(model_of_rows(edge, rows).items(), keep, strict=True) if flag}
        assert model_of_rows(edge, rows.take(keep)) == kept


def changed_copy(rng: random.Random, table: Table, writes: Sequence[Write]) -> list[Write]:
    """Return writes that lack some rows and values, and have other rows and values."""
    others = random_writes(rng, table, len(writes), range(80))
    copy = others[:3]
    for (tags, time, values), (_, _, other) in zip(writes, others, strict=True):
        if (draw := rng.random()) > 0.03:
            changed = dict(list(values.items())[1:]) if draw < 0.06 else values | dict(list(other.items())[-1:])
            copy.append((tags, time, changed if draw < 0.1 else values))
    return copy


@pytest.mark.parametrize("seed", range(16))
def test_checksums_and_differences_agree_with_the_model(seed: int) -> None:
    rng = random.Random(seed)
    edge, center = ends(FIELDS)
    writes = random_writes(rng, edge.table, 200, range(80))
    wanted = sent(edge, center, rows_of(rng, edge, writes))
    stored = sent(edge, center, rows_of(rng, edge, changed_copy(rng, edge.table, writes)))
    new, old = model_of_rows(center, wanted), model_of_rows(center, stored)
    cells = dict(zip(new, cells_of(center, wanted, GRID), strict=True))
    cells |= zip(old, cells_of(center, stored, GRID), strict=True)
    differing = cell_checksums(center, wanted, GRID) != cell_checksums(center, stored, GRID)
    assert set(np.flatnonzero(differing)) == {cell for key, cell in cells.items() if new.get(key) != old.get(key)}

    overwrites_from, removes_from = rng.choices([INT64_MIN, 30, 50, INT64_MAX], k=2)
    written, cleared, kept = {}, {}, 0
    for key, row in new.items():
        before = old.get(key, {})
        different = {name: value for name, value in row.items() if before.get(name, value) != value}
        due = {name: row[name] for name in row.keys() - before.keys()} | (
            different if key[1] >= overwrites_from else {}
        )
        kept += bool(different) and key[1] < overwrites_from
        if due or key not in old:
            written[key] = due
        if before.keys() - row.keys() and key[1] >= removes_from:
            cleared[key] = {name: before[name] for name in before.keys() - row.keys()}
    removed = {key: {} for key in old.keys() - new.keys() if key[1] >= removes_from}
    result = compare(center, wanted, stored, overwrites_from, removes_from)
    assert model_of_rows(center, result.written) == written
    assert model_of_rows(center, result.cleared) == cleared
    assert model_of_rows(center, result.removed) == removed
    assert (result.written_rows, result.kept_rows) == (len(written), kept)
    assert result.surplus_rows == len(cleared | removed)
    assert result.newest_surplus == max([time for _, time in cleared | removed], default=INT64_MIN)
    assert compare(center, None, stored, 0, 0).surplus_rows == len(old)


def test_checksums_tell_apart_rows_that_differ_only_slightly() -> None:
    edge, _ = ends(FIELDS | WIDE)
    device = {"k": "a", "j": None}
    cases = [[(device, 0, values)] for values in ({}, {"s0": 0.0}, {"s0": -0.0}, {"s1": 0.0}, {"text": ""})]
    cases += [[(device, 0, {"text": "z" * 200 + end})] for end in "ab"]
    cases += [[({"k": k, "j": j}, 0, {})] for k, j in [(None, None), ("", None), (None, "a"), ("a", "b"), ("b", "a")]]
    pairs = [(1.0, 2.0), (2.0, 1.0), (-1.0, -2.0)]
    cases += [[(device, 0, {"s0": first, "s1": second})] for first, second in pairs]
    cases += [[(device, 0, {"s0": first}), (device, 1, {"s0": second})] for first, second in pairs]
    grid = Grid(1, 1, INT64_MIN, INT64_MAX)
    sums = [cell_checksums(edge, rows_of(random.Random(0), edge, case), grid).item() for case in [[], *cases]]
    assert sums[0] == 0
    assert len(set(sums)) == len(sums)


@pytest.mark.parametrize(
    ("time", "values"),
    [(0, {"int64": 2**53 + 1}), (0, {"int64": INT64_MAX}), (2**60, {}), (-(2**60), {}), (0, {"timestamp": 2**60})],
)
def test_a_value_that_the_center_cannot_hold_is_refused(time: int, values: dict) -> None:
    edge, _ = ends(FIELDS, 1_000, {"int64": ClientType.DOUBLE})
    with pytest.raises(CallerError, match="center's"):
        rows_of(random.Random(0), edge, [({"k": "a", "j": "b"}, time, values)])


def test_blocks_of_another_version_of_the_table_are_refused_unless_a_column_was_dropped() -> None:
    rng = random.Random(0)
    table = table_of(1, ["k"], {"a": ClientType.INT32, "b": ClientType.INT32})
    time, tag, first, second = table.columns

    def convert(written: Table, columns: tuple, next_id: int = 4) -> LinkRows | None:
        mapping = mapping_of(msgspec.structs.replace(table, columns=columns, next_column_id=next_id))
        return rows_of_blocks(mapping, [block_of(rng, written, [({"k": "x"}, 1, {"a": 1, "b": 2})])], 0)

    assert list(convert(table, (time, tag, first)).fields) == ["a"]
    widened = (time, tag, first, second.widened(ClientType.INT64))
    for arguments in [
        (table, widened),
        (msgspec.structs.replace(table, columns=widened), table.columns),
        (table, (time, tag, first), 3),
        (table, (time, first, second)),
    ]:
        with pytest.raises(OutdatedBlocks):
            convert(*arguments)


def fleet(edge: TableMapping, devices: range) -> LinkRows:
    writes = [({"k": f"device {number * 7_919}", "j": None}, 5, {"int32": 1}) for number in devices]
    return rows_of(random.Random(0), edge, writes)


def test_tags_are_sent_once_and_a_lost_page_is_noticed() -> None:
    edge, center = ends(FIELDS)
    encoder, decoder = RowEncoder(), RowDecoder()
    first, second = (encoder.encode(edge, fleet(edge, range(300))) for _ in range(2))
    assert len(second) < 200 < len(first)
    with pytest.raises(UnknownDevices):
        decoder.decode(center, second)
    decoder.decode(center, first)
    assert len(decoder.decode(replace(center), second)) == 300
    moved = replace(center, table=msgspec.structs.replace(center.table, id=8))
    with pytest.raises(UnknownDevices):
        decoder.decode(moved, second)
    with pytest.raises(OutdatedColumns):
        decoder.decode(ends(FIELDS, wider=WIDER)[1], second)
    encoder.reset()
    encoder.encode(edge, fleet(edge, range(1, 301)))  # the decoder has as many devices, but others
    with pytest.raises(UnknownDevices):
        decoder.decode(center, encoder.encode(edge, fleet(edge, range(1, 301))))


def test_a_full_dictionary_is_replaced() -> None:
    edge, center = ends(FIELDS)
    encoder, decoder = RowEncoder(), RowDecoder()
    with patch.object(pages, "DICTIONARY_BYTES_MAX", 10_000):
        for first in range(0, 600, 20):
            rows = fleet(edge, range(first, first + 30))
            assert model_of_rows(center, decoder.decode(center, encoder.encode(edge, rows))) == model_of_rows(
                edge, rows
            )
            assert decoder.nbytes < 15_000


def test_a_page_cannot_expand_beyond_its_declared_size() -> None:
    bomb = zstandard.compress(bytes(1 << 20))
    for lengths, codes in [([1 << 20], None), ([100], None), ([600], Integers([0, 0]))]:
        data = bomb if codes is None else bytes(600)
        with pytest.raises(CallerError, match="malformed"):
            ValueDecoder(1_000).strings(Strings(1, Integers(lengths), data, codes), 2 if codes else 1, ClientType.TEXT)
    edge, center = ends(FIELDS)
    page = RowEncoder().encode(edge, fleet(edge, range(300)))
    for size in (1_000, 2**32 - 1):
        with pytest.raises(CallerError, match="malformed"):
            RowDecoder().decode(center, size.to_bytes(4) + page[4:])


@pytest.mark.parametrize("seed", range(6))
def test_a_mutated_page_gives_valid_rows_or_a_documented_error(seed: int) -> None:
    rng = random.Random(seed)
    edge, center = ends(FIELDS)
    writes = random_writes(rng, edge.table, 40 if seed % 2 else 6, range(1_000))
    page = RowEncoder().encode(edge, rows_of(rng, edge, writes))
    accepted = 0
    for _ in range(400):
        mutated = bytearray(page)
        position = rng.randrange(len(page))
        replacement = rng.choice([bytes([page[position] ^ 1 << rng.randrange(8)]), rng.randbytes(1)])
        mutated[position : position + 1] = replacement if rng.random() < 0.9 else rng.randbytes(rng.randrange(9))
        with suppress(CallerError, UnknownDevices):
            rows = RowDecoder().decode(center, bytes(mutated))
            model_of_rows(center, rows)
            accepted += 1
    assert 0 < accepted < 400
