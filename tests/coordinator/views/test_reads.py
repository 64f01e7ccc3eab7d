"""Each read of a refresh agrees with a list of rows, for every kind of key and of scope."""

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from random import Random
from typing import Any, NamedTuple

import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.tables.view_binding import bind_derived_table
from iotdb_cluster.coordinator.views import reads
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, SEPARATOR, GroupScope, LabelChoice
from iotdb_cluster.tables.layout import tag_node
from tests.coordinator.views.support import HOUR, WEEK
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MODELS = {("n", "a"): "x", ("n", "b"): "y", ("s", "c"): "x", ("s", "d"): "z", ("w", "e"): "y"}  # by site and meter
KEYS = {"by_meter": ("site", "meter"), "by_site": ("site",), "by_model": ("model",), "total": ()}
HAVING_MIN = 2  # a window with fewer readings has no row


class Reading(NamedTuple):
    time: int
    site: str
    meter: str
    model: str

    def key(self, view: str) -> str:
        return SEPARATOR.join(getattr(self, name) for name in KEYS[view])


_rng = Random(1)
READINGS = sorted(
    Reading(hour * HOUR + minute * 60_000, *device, model)
    for (device, model), hour, minute in product(MODELS.items(), (1, 2, 5, 9), (0, 7, 59))
    if _rng.random() < 0.4
)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as cluster:
        sql = SqlSession(cluster)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE meters (site TAG, meter TAG, model ATTRIBUTE, kw DOUBLE)")
        sql(f"INSERT INTO meters VALUES {', '.join(str((*reading, 1.0)) for reading in READINGS)}")
        for view, keys in KEYS.items():
            listed = "".join(f", {key}" for key in keys)
            query = f"SELECT date_bin(1h, time) AS time{listed}, count(*) AS n FROM meters GROUP BY 1{listed}"
            sql(f"CREATE MATERIALIZED VIEW {view} AS {query} HAVING count(*) >= {HAVING_MIN}")
            sql(f"REFRESH MATERIALIZED VIEW {view}")
        yield cluster


def reads_of(trial: Trial, view: str) -> RollupReads:
    state = trial.state()
    services = trial.nodes[1].coordinator.link_services.refreshing
    return SliceWriter(services, bind_derived_table(state, state.tables.get("plant", view)), Counter()).reads


def view_rows(view: str, readings: list[Reading]) -> dict[tuple[int, str], int]:
    counts = Counter((reading.time - reading.time % HOUR, reading.key(view)) for reading in readings)
    return {group: count for group, count in counts.items() if count >= HAVING_MIN}


def draw_scope(rng: Random, view: str, labels: tuple[int, ...]) -> tuple[GroupScope, list[str]]:
    """Return a scope, and the sorted keys in it."""
    keys = sorted({reading.key(view) for reading in READINGS})
    chosen = rng.sample(keys, rng.randint(1, len(keys)))
    first, stop = rng.choice(["", "", *keys[:2]]), rng.choice([None, None, keys[-1]])
    excluded = frozenset(rng.sample(keys, rng.randrange(2)))
    choice = EVERYTHING if chosen == keys or rng.random() < 0.3 else LabelChoice({labels: frozenset(chosen)})
    candidates = keys if choice.is_all else sorted(chosen)
    inside = [key for key in candidates if first <= key < (stop or "~") and key not in excluded]
    return GroupScope(choice, first, stop, excluded), inside


@pytest.mark.parametrize("view", ["by_meter", "by_site", "by_model"])
def test_a_scope_selects_exactly_its_groups(trial: Trial, view: str) -> None:
    rng, view_reads, node = Random(view), reads_of(trial, view), trial.nodes[1].context

    def rows(read: Any, *arguments: Any) -> dict[tuple[int, str], int]:
        with closing(MemoryAccount(node.query_budget, node.settings)) as account:
            batches = trial.run(read(low, high, account, *arguments))
            assert account.used_bytes >= sum(batch.nbytes for batch in batches)
        cells = (row for batch in batches for row in zip(*(item.tolist() for item in batch.columns), strict=True))
        return {(time, SEPARATOR.encode().join(key).decode()): count for time, *key, count in cells}

    for _ in range(6):
        scope, keys = draw_scope(rng, view, view_reads.labels.keys)
        low, high = rng.choice((1, 2)) * HOUR, rng.choice((6, 10)) * HOUR - 1
        inside = [reading for reading in READINGS if reading.key(view) in keys]
        expected = view_rows(view, [reading for reading in inside if low <= reading.time <= high])
        assert rows(view_reads.computed_rows, scope) == rows(view_reads.stored_rows, scope) == expected, scope
        assert trial.run(view_reads.device_count(scope)) == len({reading[1:3] for reading in inside})
        for count in (1, 2, 9):
            spaced = trial.run(view_reads.spaced_keys(scope, count))
            step = next(step for step in range(1, 9) if step * count >= len(keys))
            assert spaced == keys[::step]


@pytest.mark.parametrize("view", ["by_meter", "total"])
def test_the_first_and_last_times_are_exact(trial: Trial, view: str) -> None:
    rng, view_reads = Random(view), reads_of(trial, view)
    path = trial.state().tables.get("plant", "meters").storage_path
    starts = [time for time, _ in view_rows(view, READINGS)]
    edges = [time + offset for time in (*starts, *(reading.time for reading in READINGS)) for offset in (-1, 0, 1)]

    def extent(times: list[int]) -> tuple[tuple[int, int], ...]:
        inside = [time for time in times if low <= time <= high]
        return ((min(inside), max(inside)),) if inside else ()

    for low, high in [(INT64_MIN, INT64_MAX), (3 * HOUR, 4 * HOUR), *(sorted(rng.sample(edges, 2)) for _ in range(8))]:
        devices = rng.sample(list(MODELS), rng.randrange(3))
        names = {".".join((path, *map(tag_node, device))) for device in devices}
        times = [reading.time for reading in READINGS if reading[1:3] in devices or not devices]
        assert trial.run(view_reads.source_extent(low, high, names)) == extent(times)
        assert trial.run(view_reads.stored_extent(low, high)) == extent(starts)
        either = extent([*starts, *(reading.time for reading in READINGS)])
        assert trial.run(view_reads.next_row_time(low, high)) == (either[0][0] if either else None)
        assert trial.run(view_reads.newest_stored_time(high)) == max((t for t in starts if t <= high), default=None)
    assert view_reads.latest_ms == pytest.approx(trial.world.clock.wall_ms(), abs=1_000)


def test_a_view_without_keys_cannot_be_divided(trial: Trial) -> None:
    assert trial.run(reads_of(trial, "total").spaced_keys(GroupScope(), 4)) == []


@pytest.mark.parametrize("groups_max", [2, 3])
def test_devices_are_replaced_by_their_groups_if_these_are_few(
    trial: Trial, groups_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "NAMED_GROUPS_MAX", groups_max)
    view_reads, tables = reads_of(trial, "by_model"), trial.state().tables
    source, view = (tables.get("plant", name).storage_path for name in ("meters", "by_model"))
    for prefixes in ([("n", "a")], [("n", "a"), ("s", "c")], [("s",)], [("n",), ("s", "d")]):
        selectors = {".".join((source, *map(tag_node, prefix))) for prefix in prefixes}
        models = {model for device, model in MODELS.items() if {device, device[:1]} & set(prefixes)}
        expected = {f"{view}.{tag_node(model)}" for model in models} if len(models) <= groups_max else selectors
        assert trial.run(view_reads.current_groups(selectors)) == expected
    assert view_reads.latest_ms == pytest.approx(trial.world.clock.wall_ms(), abs=1_000)
