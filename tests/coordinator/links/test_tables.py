"""The reads and writes of linked tables on a simulated cluster, compared with a dictionary model."""

import asyncio
import random
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.links import reads
from iotdb_cluster.links.differences import Differences, compare
from iotdb_cluster.links.pages import OutdatedColumns, RowDecoder, RowEncoder
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import Extent, Slice, divide
from tests.support.link_rows import Model, mapping_of, model_of_rows, model_of_writes, random_writes
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

EVERYTHING = Slice(INT64_MIN, INT64_MAX)
ATTRIBUTES = Slice(0, 0, of_attributes=True)
FIELDS = ", ".join(f"f_{kind.name} {kind.name}" for kind in ClientType)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1) as cluster:
        yield cluster


class Ends:
    """An edge's and a center's tables in one database."""

    def __init__(self, trial: Trial) -> None:
        self.run = trial.run
        self.sql = SqlSession(trial)
        coordinator = trial.nodes[1].coordinator
        self._node = trial.nodes[1].context
        self.store = TableRowStore(coordinator.link_services)
        self.sql("DROP DATABASE IF EXISTS plant")
        self.sql("CREATE DATABASE plant")

    def mapping(self, name: str, **options: object) -> TableMapping:
        return mapping_of(self._node.meta.state.tables.get("plant", name), **options)

    def read(self, mapping: TableMapping, piece: Slice = EVERYTHING, bytes_max: int = 1 << 24) -> LinkRows | Extent:
        return self.run(self.store.read(mapping, piece, bytes_max))

    def model(self, mapping: TableMapping, piece: Slice = EVERYTHING, bytes_max: int = 1 << 24) -> Model:
        if isinstance(rows := self.read(mapping, piece, bytes_max), LinkRows):
            return model_of_rows(mapping, rows)
        parts = [self.model(mapping, part, bytes_max) for part in divide(piece, rows)]
        assert sum(map(len, parts)) == rows.rows
        return {key: row for part in parts for key, row in part.items()}

    def synchronize(self, edge: TableMapping, center: TableMapping, piece: Slice = EVERYTHING) -> Differences:
        wanted = RowDecoder().decode(center, RowEncoder().encode(edge, self.read(edge, piece)), piece.of_attributes)
        differences = compare(center, wanted, self.read(center, piece), INT64_MIN, INT64_MIN)
        self.run(self.store.write(center, differences))
        self.run(self.store.remove(center, differences))
        return differences

    def fill(self, rng: random.Random, mapping: TableMapping, count: int) -> list:
        table = mapping.table
        writes = random_writes(rng, table, count, range(0, 3_000, 100))
        columns = [(tag.name, tag.type, TAG) for tag in table.tags] + [(f.name, f.type, FIELD) for f in table.fields]
        rows = [(time, *tags.values(), *(values.get(f.name) for f in table.fields)) for tags, time, values in writes]
        self.sql.insert(table.name, columns, rows)
        return writes


@pytest.fixture
def ends(trial: Trial) -> Ends:
    return Ends(trial)


@pytest.mark.parametrize("seed", range(4))
def test_a_site_becomes_equal_to_its_edge_and_leaves_other_rows_alone(ends: Ends, seed: int) -> None:
    rng = random.Random(seed)
    ends.sql(f"CREATE TABLE edge (k TAG, j TAG, {FIELDS})")
    tags = "site TAG, j TAG, unlinked TAG, k TAG" if seed % 2 else "k TAG, unlinked TAG, site TAG, j TAG"
    ends.sql(f"CREATE TABLE center ({tags}, {FIELDS})")
    ends.sql("INSERT INTO center (time, site, unlinked, k, f_int32) VALUES (100, 'north', 'x', 'a', 1)")
    edge, north, south = ends.mapping("edge"), *(ends.mapping("center", site=site) for site in ("north", "north 2"))
    assert (ends.run(ends.store.has_rows(north)), ends.run(ends.store.has_rows(south))) == (True, False)
    first = ends.fill(rng, edge, 200)
    for site in (north, south):
        ends.synchronize(edge, site)
    for table in ("edge", "center"):
        ends.sql(f"ALTER TABLE {table} ALTER COLUMN f_int32 SET DATA TYPE INT64")
    with pytest.raises(OutdatedColumns):
        ends.read(edge)
    with pytest.raises(OutdatedColumns):
        ends.run(ends.store.append([(north, ends.read(ends.mapping("center", site="north")))]))
    edge, north, south = ends.mapping("edge"), *(ends.mapping("center", site=site) for site in ("north", "north 2"))
    expected = model_of_writes(edge, first + ends.fill(rng, edge, 100))
    assert ends.model(edge, bytes_max=8_000) == expected
    ends.sql("DELETE FROM edge WHERE time % 700 = 0")
    ends.sql("UPDATE edge SET f_int32 = NULL, f_text = NULL WHERE time % 300 = 0")
    expected = {
        key: {name: value for name, value in row.items() if key[1] % 300 or name not in ("f_int32", "f_text")}
        for key, row in expected.items()
        if key[1] % 700
    }
    assert ends.synchronize(edge, north).surplus_rows
    assert ends.model(north, bytes_max=8_000) == expected
    assert ends.model(south) == model_of_writes(edge, first)
    assert ends.sql("SELECT count(*) FROM center WHERE unlinked = 'x'") == [(1,)]
    for part in range(3):
        piece = Slice(500, 2_000, part, 3)
        assert ends.model(edge, piece) == ends.model(north, piece)


def test_slices_are_in_the_precision_of_the_center_and_ignore_the_ttl(ends: Ends) -> None:
    ends.sql("CREATE TABLE edge (k TAG, v INT32)")
    ends.sql("INSERT INTO edge VALUES (-1, 'a', 1), (1, 'a', 2), (2, 'b', NULL), (3, 'b', 4)")
    ends.sql("ALTER TABLE edge SET PROPERTIES ttl = 3600000")
    assert not ends.sql("SELECT * FROM edge")
    edge = ends.mapping("edge", factor=1_000, wider={"v": ClientType.DOUBLE})
    expected = {(frozenset({("k", "a")}), 1_000): {"v": "2.0"}, (frozenset({("k", "b")}), 2_000): {}}
    assert ends.model(edge, Slice(-999, 2_999)) == expected
    assert not ends.model(edge, Slice(1_001, 1_999))
    bounds = [(INT64_MIN, INT64_MAX), (1_001, 5_000), (1_001, 1_999), (3_001, INT64_MAX)]
    assert [ends.run(ends.store.first_row_time(edge, *pair)) for pair in bounds] == [-1_000, 2_000, None, None]
    extent = ends.read(edge, bytes_max=100)
    assert (extent.rows, extent.devices, extent.first, extent.last, extent.lifetime) == (4, 2, -1_000, 3_000, 1_500)


def test_a_view_over_the_tree_arrives_as_a_table(ends: Ends, trial: Trial) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE DATABASE root.mill")
    tree("CREATE TIMESERIES root.mill.a.x.v INT32")
    tree("INSERT INTO root.mill.a.x(time, v) VALUES (1, 1), (2, 2)")
    tree("INSERT INTO root.mill.`b.c`(time, v, note) VALUES (1, 0.5, 'hot')")
    tree("SET TTL TO root.mill 3600000")
    ends.sql("CREATE VIEW edge (k TAG, j TAG, v DOUBLE FIELD, note TEXT FIELD) AS root.mill.**")
    ends.sql("CREATE TABLE center (site TAG, k TAG, j TAG, v DOUBLE, note TEXT)")
    edge = ends.mapping("edge")
    ends.run(ends.store.settle(edge))
    ends.synchronize(edge, ends.mapping("center", site="north"))
    expected = [
        (1, "north", "a", "x", 1.0, None),
        (2, "north", "a", "x", 2.0, None),
        (1, "north", "b.c", None, 0.5, "hot"),
    ]
    assert ends.sql("SELECT * FROM center ORDER BY k, time") == expected
    assert isinstance(ends.read(edge, bytes_max=100), Extent)


def test_a_view_over_the_tree_is_not_sent_without_a_series_of_another_type(ends: Ends, trial: Trial) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE DATABASE root.kiln")
    tree("CREATE TIMESERIES root.kiln.a.t INT32")
    ends.sql("CREATE VIEW edge (k TAG, t INT32 FIELD) AS root.kiln.**")
    tree("INSERT INTO root.kiln.b(time, t) VALUES (1, 99.5)")
    with pytest.raises(CallerError, match=r"root\.kiln\.b\.t has the type"):
        ends.read(ends.mapping("edge"))
    ends.sql("CREATE OR REPLACE VIEW edge (k TAG, t DOUBLE FIELD) AS root.kiln.**")
    ends.sql("CREATE TABLE center (site TAG, k TAG, t DOUBLE)")
    ends.synchronize(ends.mapping("edge"), ends.mapping("center", site="north"))
    assert ends.sql("SELECT k, t FROM center") == [("b", 99.5)]


def test_attributes_are_compared_for_the_devices_that_both_ends_have(ends: Ends) -> None:
    ends.sql("CREATE TABLE edge (k TAG, a ATTRIBUTE, b ATTRIBUTE, v INT32)")
    ends.sql("CREATE TABLE center (site TAG, k TAG, b ATTRIBUTE, a ATTRIBUTE, v INT32)")
    ends.sql("INSERT INTO edge VALUES (1, 'set', 'é', '', 1), (1, 'unset', NULL, NULL, 1), (1, 'new', 'x', 'x', 1)")
    for site, k in [("north", "set"), ("north", "unset"), ("north", "lost"), ("south", "unset")]:
        ends.sql(f"INSERT INTO center VALUES (1, '{site}', '{k}', NULL, 'old', 1)")
    edge, north = ends.mapping("edge"), ends.mapping("center", site="north")
    differences = ends.synchronize(edge, north, ATTRIBUTES)
    assert (differences.written_rows, differences.surplus_rows) == (1, 1)
    expected = [("lost", "old", None), ("set", "é", ""), ("unset", None, None), ("unset", "old", None)]
    assert ends.sql("SELECT k, a, b FROM center ORDER BY site, k") == expected
    assert ends.model(edge, ATTRIBUTES, bytes_max=200) == ends.model(edge, ATTRIBUTES)


def test_settling_waits_for_a_committed_statement() -> None:
    change_rows = BlockWriter.change_rows
    delays = []

    async def slow_step(*arguments: object) -> object:
        delays.append(await asyncio.sleep(3))
        return await change_rows(*arguments)

    async def race() -> LinkRows | Extent:
        delete = asyncio.create_task(ends.sql.rows("DELETE FROM edge WHERE v = 1"))
        await asyncio.sleep(1)
        await ends.store.settle(edge)
        rows = await ends.store.read(edge, EVERYTHING, 1 << 20)
        await delete
        return rows

    with patch.object(BlockWriter, "change_rows", slow_step), Trial(1, nodes=1, replication=1) as trial:
        ends = Ends(trial)
        ends.sql("CREATE TABLE edge (k TAG, v INT32)")
        edge = ends.mapping("edge")
        ends.run(ends.store.settle(edge))
        ends.sql("INSERT INTO edge VALUES (1, 'a', 1), (2, 'a', 2)")
        assert ends.run(race()).times.tolist() == [2]
    assert delays


@pytest.mark.parametrize("seed", range(3))
def test_a_wide_table_is_read_without_its_nulls(ends: Ends, seed: int) -> None:
    rng = random.Random(seed)
    signals = ", ".join(f"s{number} {'TEXT' if number % 8 == 0 else 'DOUBLE'}" for number in range(40))
    ends.sql(f"CREATE TABLE edge (k TAG, {FIELDS}, {signals})")
    writes = ends.fill(rng, ends.mapping("edge"), 200)
    ends.sql("FLUSH")
    ends.sql("ALTER TABLE edge ALTER COLUMN f_int32 SET DATA TYPE INT64")
    edge = ends.mapping("edge")
    expected = model_of_writes(edge, writes + ends.fill(rng, edge, 200))
    with patch.object(reads, "merge_series", wraps=reads.merge_series) as merge:
        assert ends.model(edge) == expected
    assert any(isinstance(call.args[0][0], SparseColumn) for call in merge.call_args_list)
    assert ends.model(edge, bytes_max=20_000) == expected
