"""The undo of a load or an UPDATE gives each cell, row and attribute the value that it would have without it."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.write import shared_entries
from iotdb_cluster.data import undo_points, undo_queue, undo_watches
from iotdb_cluster.storage.read import piece_tablets
from tests.coordinator.undo.loads import Load
from tests.coordinator.undo.support import (
    READINGS,
    WEEK,
    compact_everything,
    create_meters,
    everything,
    insert,
    literal,
    readings,
    slip,
    tree_session,
)
from tests.coordinator.views.support import CREATE_HOURLY, refreshed, refuses
from tests.support import linked_meters
from tests.support.linked_clusters import LinkedClusters
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

PUMPS = "pqr"
TIMES = [week * WEEK + second for week in range(3) for second in range(3)]
COLUMNS = ("pump", "site", "starts", "state")
Row = tuple[Any, ...]


class Pumps:
    """A table as dictionaries, which knows nothing of undo."""

    def __init__(self) -> None:
        self.rows: dict[tuple[int, str], dict[str, Any]] = {}
        self.sites: dict[str, str | None] = {}

    def insert(self, rows: list[Row]) -> None:
        for time, pump, site, *values in rows:
            written = {name: value for name, value in zip(COLUMNS[2:], values, strict=True) if value is not None}
            self.rows.setdefault((time, pump), {}).update(written)
            if site is not None:
                self.sites[pump] = site

    def update(self, pump: str, since: int, name: str, value: object) -> None:
        for (time, owner), fields in self.rows.items():
            if owner != pump and time >= since:
                fields[name] = value

    def move(self, pump: str, site: str | None) -> None:
        self.sites[pump] = site

    def delete(self, pump: str, since: int) -> None:
        self.rows = {key: fields for key, fields in self.rows.items() if key[1] != pump or key[0] < since}

    def content(self) -> list[Row]:
        return [
            (*key, self.sites.get(key[1]), fields.get("starts"), fields.get("state"))
            for key, fields in sorted(self.rows.items())
        ]


class History:
    """Runs random statements with few distinct values, and compares the table with a replay of those not undone."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.random = Random(trial.random.random())
        self.sql = sql = SqlSession(trial)
        self.events: list[tuple[int, Callable[[Pumps], None]]] = []
        self.undoable: list[int] = []
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE pumps (pump TAG, site ATTRIBUTE, starts INT32, state STRING)")
        self.insert([(0, pump, "north", 1, "on") for pump in PUMPS])

    def rows(self) -> list[Row]:
        choose = self.random.choice
        rows = [(choose(TIMES), choose(PUMPS)) for _ in range(self.random.randint(1, 8))]
        sites = {pump: choose([None, None, "north", "south"]) for pump in PUMPS}
        return [(*row, sites[row[1]], choose([None, 1, 2]), choose([None, "on", "off"])) for row in rows]

    def insert(self, rows: list[Row] | None = None) -> None:
        rows = rows or self.rows()
        values = ", ".join(f"({', '.join(map(literal, row))})" for row in rows)
        self.sql(f"INSERT INTO pumps (time, {', '.join(COLUMNS)}) VALUES {values}")
        self.events.append((0, partial(Pumps.insert, rows=rows)))

    def load(self) -> None:
        load = Load(self.trial, "pumps")
        for _ in range(self.random.randint(1, 3)):
            load.write(COLUMNS, rows := self.rows())
            self.events.append((load.number, partial(Pumps.insert, rows=rows)))
            if self.random.random() < 0.3:
                self.insert()
        if self.random.random() < 0.2:
            self.sql(f"PURGE UNDO {load.number}")
        else:
            self.undoable.append(load.number)

    def _slip(self, text: str, change: Callable[[Pumps], None]) -> None:
        if "UNDO" in (note := self.sql.undo_note(text)):
            self.undoable.append(int(note.split()[1]))
            self.events.append((self.undoable[-1], change))

    def update(self) -> None:
        pump, since = self.random.choice(PUMPS), self.random.choice(TIMES)
        name, value = self.random.choice([("starts", 1), ("starts", 2), ("starts", None), ("state", "on")])
        text = f"UPDATE pumps SET {name} = {literal(value)} WHERE pump <> '{pump}' AND time >= {since}"
        self._slip(text, partial(Pumps.update, pump=pump, since=since, name=name, value=value))

    def move(self) -> None:
        pump, site = self.random.choice(PUMPS), self.random.choice([None, "north", "south"])
        text = f"UPDATE pumps SET site = {literal(site)} WHERE pump = '{pump}'"
        self._slip(text, partial(Pumps.move, pump=pump, site=site))

    def delete(self) -> None:
        pump, since = self.random.choice(PUMPS), self.random.choice(TIMES)
        text = f"DELETE FROM pumps WHERE pump = '{pump}' AND time >= {since}"
        self._slip(text, partial(Pumps.delete, pump=pump, since=since))

    def _refusal(self, text: str) -> str:
        try:
            self.sql(text)
        except CallerError as error:
            return error.message
        return ""

    def undo(self) -> None:
        """Try to undo any statement. The newest must succeed, with FORCE if a purged load is in its way."""
        if not self.undoable:
            return
        number = self.random.choice([self.undoable[-1], self.random.choice(self.undoable)])
        if refusal := self._refusal(f"UNDO {number}"):
            assert refusal.startswith("nothing was changed")
            self.check()
            if number != self.undoable[-1]:
                return
            assert "and is final" in refusal
            self.sql(f"UNDO {number} FORCE")
        self.undoable.remove(number)
        self.events = [event for event in self.events if event[0] != number]
        self.check()

    def check(self) -> None:
        model = Pumps()
        for _, change in self.events:
            change(model)
        assert self.sql(f"SELECT time, {', '.join(COLUMNS)} FROM pumps ORDER BY time, pump") == model.content()

    def run(self, count: int) -> None:
        steps = [self.insert, self.insert, self.load, self.load, self.update, self.move, self.delete, self.undo]
        for _ in range(count):
            self.random.choice(steps)()

    def finish(self) -> None:
        while self.undoable:
            self.undo()
        self.check()
        self.sql("PURGE UNDO")
        self.trial.poll(lambda: not any(map(has_watches, groups(self.trial))))


def groups(trial: Trial) -> list[Any]:
    return [machine.data for node in trial.running() for machine in trial.machines(node).values()]


def has_watches(data: Any) -> bool:
    return bool(data.watches.by_shard) or any(schema.ledger.attributes.writers for schema in data.schemas().values())


@pytest.mark.parametrize("seed", range(2))
def test_undos_equal_a_replay_across_widenings_and_power_cuts(seed):
    with Trial(seed, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        history = History(trial)
        for wider in ("INT64", "DOUBLE"):
            history.run(10)
            trial.restart_all()
            history.run(5)
            history.sql(f"ALTER TABLE pumps ALTER COLUMN starts SET DATA TYPE {wider}")
            history.run(5)
            compact_everything(trial)
        trial.restart_all()
        history.finish()


def test_undos_equal_a_replay_after_slots_have_moved():
    with Trial(7, nodes=2, replication=2, partition_interval_ms=WEEK) as trial:
        history = History(trial)
        history.run(20)
        owners = {key: data.number for data in groups(trial) for key in data.watches.by_shard}
        for node in (3, 4):
            trial.add(node)
            trial.numbers.append(node)
            trial.poll(lambda: trial.state().change is None and len(trial.state().nodes) == len(trial.numbers), 300_000)
        assert owners != {key: data.number for data in groups(trial) for key in data.watches.by_shard}
        history.run(5)
        trial.crash_and_restart(2, 500)
        history.finish()


def test_a_view_follows_the_undo_of_a_load(trial, sql):
    sql(CREATE_HOURLY)
    before = everything(sql), refreshed(sql)
    load = Load(trial, "meters")
    load.write(
        ("meter", "model", "kw"), [(0, "a", "wrong", 50.0), (60_000, "b", None, 60.0), (5 * WEEK, "a", None, 1.0)]
    )
    assert refreshed(sql) != before[1]
    sql(f"UNDO {load.number}")
    assert (everything(sql), refreshed(sql)) == before


def test_truncated_times_are_undone(trial, sql):
    first = Load(trial, "meters")
    first.write(("meter", "kw"), [(7, "a", 1.0), (8, "a", 2.0)], remainders=[500, 600])
    second = Load(trial, "meters")
    second.write(("meter", "kw"), [(7, "a", 3.0), (9, "a", 4.0)], remainders=[500, 700])
    sql(f"UNDO {second.number}")
    assert sql("SELECT time, kw FROM meters WHERE time BETWEEN 1 AND 9 ORDER BY 1") == [(7, 1.0), (8, 2.0)]

    third = Load(trial, "meters")
    third.write(("meter", "kw"), [(9, "a", 5.0)], remainders=[1])  # the removed row's remainder is gone
    with pytest.raises(CallerError, match="timestamp"):
        third.write(("meter", "kw"), [(7, "a", 6.0)], remainders=[1])
    sql(f"UNDO {third.number}")
    sql(f"UNDO {first.number}")
    assert readings(sql) == READINGS


def test_a_load_into_the_tree_is_undone(trial):
    tree = tree_session(trial)
    device, names = "root.site.`a.b`", ("level", "i", "`x.level`")
    tree("CREATE DATABASE root.site")
    tree(f"INSERT INTO {device}(time, {', '.join(names)}) VALUES (1, 1.5, 2.5, 3.5), (2, null, null, 4.5)")
    load = Load(trial, "root.site")
    rows = [(1, 9.0, None, 9.0), (2, 9.0, 9.0, None), (3, 9.0, 9.0, 9.0), (4, 9.0, 9.0, 9.0)]
    load.write_points('root.site."a.b"', ("level", "i", '"x.level"'), rows)
    tree(f"INSERT INTO {device}(time, i) VALUES (3, 9.0)")
    for _ in range(2):
        tree(f"UNDO {load.number}")
        expected = [(1.5, 2.5, 3.5), (None, None, 4.5), (None, 9.0, None)]
        assert tree(f"SELECT {', '.join(names)} FROM {device}") == expected
        compact_everything(trial)


def test_an_undo_stops_its_load(trial, sql):
    load = Load(trial, "meters")
    load.write(("meter", "kw"), [(0, "a", 50.0)])
    sql(f"UNDO {load.number}")
    with pytest.raises(CallerError, match="was run before this load had ended"):
        load.write(("meter", "kw"), [(0, "b", 50.0)])
    assert readings(sql) == READINGS


def test_a_load_waits_for_its_copies_instead_of_losing_them(trial, sql, monkeypatch):
    monkeypatch.setattr(undo_queue, "BACKLOG_COPIES_MAX", 2)
    monkeypatch.setattr(undo_queue, "QUEUED_COPIES_MAX", 8)
    monkeypatch.setattr(shared_entries, "MARKED_ENTRIES_MAX", 3)
    load = Load(trial, "meters")
    load.write(("meter", "kw"), [(week * WEEK, "a", 50.0) for week in range(40)])
    sql(f"UNDO {load.number}")
    assert readings(sql) == READINGS


def test_devices_that_lag_behind_others_leave_no_notes(trial, sql):
    insert(sql, [(3_600_000, "ahead", 1.0, None)])
    slip(sql, "UPDATE meters SET kw = 7")
    insert(sql, [(200_000, "a", 1.0, None), (100, "new", 1.0, None), (3_600_001, "ahead", 1.0, None)])
    assert not any(shard.notes for data in groups(trial) for shard in data.watches.by_shard.values())


def test_an_undo_is_exact_after_the_devices_of_its_watches_were_forgotten(sql, monkeypatch):
    monkeypatch.setattr(undo_watches, "WATCHED_DEVICES_MAX", 2)
    number = slip(sql, "UPDATE meters SET kw = 7")
    insert(sql, [(0, "a", 7.0, None)])
    sql(f"UNDO {number}")
    assert readings(sql) == [(0, "a", 7.0, "ok"), *READINGS[1:]]


def test_an_undo_whose_notes_have_overflowed_needs_force(trial, sql, monkeypatch):
    load = Load(trial, "meters")
    load.write(("meter", "kw"), [(0, "a", 50.0), (0, "b", 50.0), (5, "a", 50.0), (6, "a", 50.0), (7, "a", 50.0)])
    monkeypatch.setattr(undo_watches, "NOTES_BYTES_MAX", 0)
    insert(sql, [(0, "b", 60.0, None), (6, "a", 60.0, None), (7, "a", None, "new")])
    before = readings(sql)
    refuses(sql, f"UNDO {load.number}", f"nothing was changed: so many rows .* UNDO {load.number} FORCE")
    assert readings(sql) == before

    assert "may have been reverted too" in sql.response(f"UNDO {load.number} FORCE")
    kept = [(0, "b", 60.0, "ok"), (6, "a", 60.0, None), (7, "a", None, "new")]
    assert readings(sql) == sorted([row for row in READINGS if row[:2] != (0, "b")] + kept, key=lambda row: row[:2])


def test_the_overflow_by_a_later_load_ends_with_its_undo(trial, sql, monkeypatch):
    monkeypatch.setattr(undo_watches, "NOTES_BYTES_MAX", 0)
    number = slip(sql, "UPDATE meters SET kw = 7")
    load = Load(trial, "meters")
    load.write(("meter", "kw"), [(0, "a", 7.0), (0, "b", 8.0)])
    sql(f"UNDO {load.number}")
    sql(f"UNDO {number}")
    assert readings(sql) == READINGS


def test_loads_of_one_attribute_are_undone_in_order_although_their_rows_differ(trial, sql):
    before = everything(sql)
    first, second = Load(trial, "meters"), Load(trial, "meters")
    first.write(("meter", "model"), [(5, "a", "wrong")])
    second.write(("meter", "model"), [(WEEK + 5, "a", "wrong")])
    refuses(sql, f"UNDO {first.number}", f"first run UNDO {second.number}")
    sql(f"UNDO {second.number}")
    sql(f"UNDO {first.number}")
    assert everything(sql) == before


def test_a_link_follows_the_undo_of_a_load():
    with LinkedClusters(site_options="deletes_per_day=100") as pair:
        linked_meters.create_meters(pair.edge)
        linked_meters.insert(pair.edge, (0, 2, 4))
        pair.link()
        before = linked_meters.edge_rows(pair)
        pair.edge("INSERT INTO meters SELECT time + 2, meter, 9, 1 FROM meters")
        linked_meters.assert_equal(pair, 8)
        pair.edge("UNDO 1")
        linked_meters.assert_equal(pair, 6)
        assert linked_meters.center_rows(pair) == before


def test_shards_that_share_files_come_back_together(monkeypatch):
    monkeypatch.setattr(piece_tablets, "INSERT_BYTES", 2_000)
    monkeypatch.setattr(undo_points, "INSERT_BYTES", 2_000)
    monkeypatch.setattr(undo_points, "REGROUPED_BYTES_MAX", 6_000)
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK, memtable_flush_bytes=1 << 22) as trial:
        sql = create_meters(trial)
        insert(
            sql,
            [(week * WEEK + 9, f"m{n}", week + n / 8, None if n % 3 else "x") for week in range(40) for n in range(9)],
        )
        sql("FLUSH")
        sql(f"DELETE FROM meters WHERE meter = 'm1' AND time BETWEEN {4 * WEEK} AND {9 * WEEK}")
        before = readings(sql)
        number = slip(sql, f"DELETE FROM meters WHERE meter <> 'm2' AND time > {WEEK}")
        insert(sql, [later := (20 * WEEK + 9, "m3", -1.0, "x")])
        sql(f"UNDO {number}")
        assert readings(sql) == [later if row[:2] == later[:2] else row for row in before]


def test_an_attribute_that_a_device_confirms_during_a_load_stays(trial, sql):
    load = Load(trial, "meters")
    load.write(("meter", "model"), [(0, "a", "first"), (0, "b", "first")])
    insert(sql, [(0, "a", "first")], "time, meter, model")
    for model in ("second", "second", "third"):
        load.write(("meter", "model"), [(0, "a", model), (0, "b", model)])
    sql(f"UNDO {load.number}")
    assert sql("SELECT DISTINCT model FROM meters WHERE meter <> 'c' ORDER BY 1") == [("first",), ("model b",)]
