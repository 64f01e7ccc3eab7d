"""After an undo, materialized views equal those of a twin database, which has had everything but the mistake."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.undo.support import slip, tree_session
from tests.coordinator.views.support import HOUR, advance_clocks, start_of_next_hour
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow

DATABASES = ("plant", "twin")
QUARTER = HOUR // 4
VIEWS = {
    "hourly": "SELECT date_bin(1h, time) AS time, pump, sum(flow) AS flow FROM {db}.pumps GROUP BY 1, 2",
    "total": "SELECT date_bin(2h, time) AS time, sum(flow) AS flow FROM {db}.hourly GROUP BY 1",
    "volume": "SELECT date_bin(1h, time) AS time, pump, sum(counter_diff(litres)) AS l FROM {db}.pumps GROUP BY 1, 2",
    "held": "SELECT window_start AS time, pump, avg(flow) AS flow "
    "FROM HOLD(DATA => {db}.pumps, SIZE => 1h, MAX_AGE => 40m) GROUP BY 1, 2",
}
BY_HALL = "SELECT date_bin(1h, time) AS time, hall, sum(flow) AS flow FROM {db}.pumps GROUP BY 1, 2"


class Twins:
    """Two databases with the same pumps. `start` is the hour in which a test begins, at half past."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.sql = SqlSession(trial)
        self.start = start_of_next_hour(trial)
        self.hours = 0
        self.views: list[str] = []
        self.both("CREATE DATABASE {db}")

    def both(self, statement: str, sql: SqlSession | None = None) -> None:
        for database in DATABASES:
            (sql or self.sql)(statement.format(db=database))

    def create(self, ttl_hours: int | None, views: dict[str, str] = VIEWS) -> None:
        ttl = "" if ttl_hours is None else f"WITH (TTL={ttl_hours * HOUR})"
        self.both(f"CREATE TABLE {{db}}.pumps (hall TAG, pump TAG, flow DOUBLE, litres DOUBLE) {ttl}")
        self.insert(-5, 0)
        self.create_views(views)

    def create_views(self, views: dict[str, str]) -> None:
        for name, query in views.items():
            self.both(f"CREATE MATERIALIZED VIEW {{db}}.{name} AS {query}")
        self.views += views
        self.refresh()

    def readings(self, first_hour: int, end_hour: int) -> list[tuple[int, str, float, float]]:
        return [
            (self.start + step * QUARTER + 60_000, pump, float(step % 7 + number), float(1000 + step * (number + 2)))
            for step in range(4 * first_hour, 4 * end_hour)
            for number, pump in enumerate(("p", "q"))
        ]

    def insert(self, first_hour: int, end_hour: int) -> None:
        rows = ", ".join(f"({time}, 'h', '{p}', {f}, {n})" for time, p, f, n in self.readings(first_hour, end_hour))
        self.both(f"INSERT INTO {{db}}.pumps (time, hall, pump, flow, litres) VALUES {rows}")

    def refresh(self) -> None:
        for database, view in product(DATABASES, self.views):
            self.sql(f"REFRESH MATERIALIZED VIEW {database}.{view}")

    def pass_hours(self, hours: int) -> None:
        """Let the views follow the last statements, and expiry the time that then passes."""
        for _, database, view in product(range(2), DATABASES, self.views):  # a refresh's deletes are changes too
            with suppress(CallerError):  # a mistake may have dropped or stopped it
                self.sql(f"REFRESH MATERIALIZED VIEW {database}.{view}")
        self.hours += hours
        advance_clocks(self.trial, hours * HOUR)
        self.sql("FLUSH")
        self.trial.simulation.run_until(12_000)

    def rows(self, database: str, view: str) -> list[tuple[Any, ...]]:
        return self.sql(f"SELECT * FROM {database}.{view} WHERE time < {self.start + self.hours * HOUR} ORDER BY 1, 2")

    def states(self) -> set[str]:
        query = "SELECT state FROM information_schema.materialized_views WHERE database = 'plant'"
        return {state for (state,) in self.sql(query)}

    def assert_equal(self) -> None:
        self.refresh()
        for view in self.views:
            assert self.rows("plant", view) == self.rows("twin", view) != [], view
            assert self.gaps("plant", view) == [], view
        assert self.states() == {"CURRENT"}

    def gaps(self, database: str, view: str) -> list[tuple[float, float]]:
        """Return the missed windows, in hours after `start`."""
        missed = self.trial.state().tables.get(database, view).derivation.missed
        return [((low - self.start) / HOUR, (high + 1 - self.start) / HOUR) for low, high in missed]

    def erased_hours(self, database: str) -> float:
        """Return up to which hour after `start` expiry has erased pumps."""
        derivation = self.trial.state().tables.get(database, self.views[0]).derivation
        return (derivation.expired.latest - self.start) / HOUR


@pytest.fixture
def twins() -> Iterator[Twins]:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=HOUR) as trial:
        yield Twins(trial)


MISTAKES = {
    "all": "DELETE FROM pumps",
    "range": "DELETE FROM pumps WHERE pump = 'q' AND time > {start} - 4h AND time < {start} - 2h",
    "values": "DELETE FROM pumps WHERE flow > 3",
    "devices": "DELETE DEVICES FROM pumps WHERE pump = 'p'",
    "update": "UPDATE pumps SET flow = 0, litres = litres * 2 WHERE pump = 'q' AND time >= {start} - 4h",
    "load": "INSERT INTO pumps (time, hall, pump, flow, litres) SELECT time + 15m, hall, pump, 50, litres + 1 "
    "FROM pumps WHERE time >= {start} - 4h",
    "column": "ALTER TABLE pumps DROP COLUMN flow",
    "table": "DROP TABLE pumps",
    "view": "DROP MATERIALIZED VIEW hourly",
    "database": "DROP DATABASE plant",
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_windows_that_have_expired_since_the_mistake_are_back(twins: Twins, mistake: str) -> None:
    twins.create(ttl_hours=6)
    twins.both(f"ALTER MATERIALIZED VIEW {{db}}.hourly SET PROPERTIES TTL={7 * HOUR}")
    number = slip(twins.sql, MISTAKES[mistake].format(start=twins.start))
    twins.pass_hours(2)
    twins.pass_hours(3)
    assert twins.erased_hours("twin") > -1
    twins.sql(f"UNDO {number}")
    twins.assert_equal()

    twins.insert(1, 5)  # the first steps of the counters begin at readings that have expired
    twins.pass_hours(1)
    twins.assert_equal()
    assert twins.erased_hours("plant") > -1


def test_a_stopped_view_gets_the_rows_that_have_arrived_and_expired_meanwhile(twins: Twins) -> None:
    twins.create(ttl_hours=6)
    number = slip(twins.sql, "DROP MATERIALIZED VIEW hourly")
    twins.insert(-3, 1)
    twins.both("DELETE FROM {db}.pumps WHERE pump = 'p' AND flow > 4")
    twins.pass_hours(2)
    twins.pass_hours(5)
    twins.trial.restart_all()
    twins.sql(f"UNDO {number}")
    twins.assert_equal()


@pytest.mark.parametrize("mistake", list(MISTAKES)[:6])
def test_windows_that_were_frozen_by_hand_since_the_mistake_are_back(twins: Twins, mistake: str) -> None:
    twins.create(ttl_hours=None)
    for view in VIEWS:
        twins.both(f"ALTER MATERIALIZED VIEW {{db}}.{view} FREEZE BEFORE {twins.start - 4 * HOUR}")
    twins.both(f"DELETE FROM {{db}}.pumps WHERE time < {twins.start - 4 * HOUR - 2 * QUARTER}")
    number = slip(twins.sql, MISTAKES[mistake].format(start=twins.start))
    for view in VIEWS:
        twins.both(f"ALTER MATERIALIZED VIEW {{db}}.{view} FREEZE BEFORE {twins.start - 2 * HOUR}")
    twins.pass_hours(2)
    twins.sql(f"UNDO {number}")
    twins.assert_equal()
    twins.both(f"DELETE FROM {{db}}.pumps WHERE time < {twins.start - 2 * HOUR}")  # they are still frozen
    twins.assert_equal()
    assert len(twins.rows("plant", "hourly")) == 10


def test_a_shorter_ttl_after_the_mistake_does_not_freeze_it(twins: Twins) -> None:
    twins.create(ttl_hours=None)
    number = slip(twins.sql, "DELETE FROM pumps WHERE pump = 'q'")
    twins.both(f"ALTER TABLE {{db}}.pumps SET PROPERTIES TTL={3 * HOUR}")
    twins.pass_hours(1)
    assert "hidden by the TTL of plant.pumps: 14 rows" in twins.sql.message(f"UNDO {number}")
    twins.assert_equal()


def test_an_undo_in_windows_that_were_frozen_before_changes_nothing(twins: Twins) -> None:
    twins.create(ttl_hours=None, views={"hourly": VIEWS["hourly"]})
    twins.both(f"ALTER MATERIALIZED VIEW {{db}}.hourly FREEZE BEFORE {twins.start - HOUR}")
    twins.both("DELETE FROM {db}.pumps WHERE pump = 'p' AND flow < 3")
    twins.sql(f"UNDO {slip(twins.sql, 'DELETE FROM pumps')}")
    twins.assert_equal()


def test_a_gap_that_a_late_row_has_caused_stays(twins: Twins) -> None:
    twins.create(ttl_hours=None, views={"hourly": VIEWS["hourly"]})
    twins.sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {twins.start - HOUR}")
    number = slip(twins.sql, "UPDATE pumps SET flow = -1")
    twins.sql(f"INSERT INTO pumps (time, hall, pump, flow) VALUES ({twins.start - 3 * HOUR}, 'h', 'p', 9)")
    twins.refresh()
    twins.sql(f"UNDO {number}")
    assert twins.gaps("plant", "hourly") == [(-3, -2)]


def test_a_view_that_was_created_after_the_mistake_begins_where_it_would_have(twins: Twins) -> None:
    twins.create(ttl_hours=6, views={"hourly": VIEWS["hourly"]})
    number = slip(twins.sql, "DELETE FROM pumps")
    twins.pass_hours(2)
    twins.create_views({"halls": BY_HALL})
    twins.pass_hours(2)
    twins.sql(f"UNDO {number}")
    twins.assert_equal()


def test_a_later_delete_of_another_device_stays_out_of_the_windows_that_were_frozen_then(twins: Twins) -> None:
    twins.create(ttl_hours=6, views={name: VIEWS[name] for name in ("hourly", "volume")})
    number = slip(twins.sql, "DELETE FROM pumps WHERE pump = 'q'")
    twins.pass_hours(2)
    twins.refresh()
    twins.both("DELETE DEVICES FROM {db}.pumps WHERE pump = 'p'")
    twins.pass_hours(2)
    twins.sql(f"UNDO {number}")
    twins.assert_equal()


def test_a_later_delete_in_the_same_frozen_group_is_named_or_leaves_a_gap(twins: Twins) -> None:
    twins.create(ttl_hours=6, views={"halls": BY_HALL})
    first = slip(twins.sql, "DELETE FROM pumps WHERE pump = 'q'")
    twins.pass_hours(2)
    second = slip(twins.sql, "DELETE FROM pumps WHERE pump = 'p'")
    twins.refresh()
    before = twins.rows("plant", "halls")
    with pytest.raises(CallerError, match=f"nothing was changed: .*'plant.halls', so first run UNDO {second}\\."):
        twins.sql(f"UNDO {first}")
    assert twins.sql("SELECT count(*) FROM pumps") == [(0,)]
    assert "plant.halls cannot get back all rows" in twins.sql.message(f"UNDO {first} FORCE")
    assert twins.states() == {"INCOMPLETE"}
    assert twins.rows("plant", "halls")[:2] == before != []


@pytest.mark.parametrize("drop", ["DROP MATERIALIZED VIEW hourly", "ALTER TABLE pumps DROP COLUMN flow"])
def test_a_later_drop_that_stops_a_view_is_undone_first(twins: Twins, drop: str) -> None:
    twins.create(ttl_hours=6)
    first = slip(twins.sql, "DELETE FROM pumps WHERE pump = 'q'")
    twins.pass_hours(2)
    second = slip(twins.sql, drop)
    twins.pass_hours(2)
    with pytest.raises(CallerError, match=f"nothing was changed: .* first run UNDO {second}"):
        twins.sql(f"UNDO {first}")
    twins.sql(f"UNDO {second}")
    twins.sql(f"UNDO {first}")
    twins.assert_equal()


@pytest.mark.parametrize("mistake", ["DELETE FROM root.plant.**", "DELETE DATABASE root.plant"])
def test_a_view_over_the_tree_with_two_ttls(twins: Twins, mistake: str) -> None:
    tree = tree_session(twins.trial)
    for time, pump, flow, _ in twins.readings(-3, 0):
        twins.both(f"INSERT INTO root.{{db}}.{pump}(time, flow) VALUES ({time}, {flow})", tree)
    twins.both(f"SET TTL TO root.{{db}} {6 * HOUR}", tree)
    twins.both(f"SET TTL TO root.{{db}}.q {4 * HOUR}", tree)
    twins.both("CREATE VIEW {db}.pumps (pump TAG, flow DOUBLE FIELD) AS root.{db}.**")
    twins.create_views({"hourly": VIEWS["hourly"]})
    twins.pass_hours(1)
    number = slip(tree, mistake)
    twins.pass_hours(4)
    twins.sql(f"UNDO {number}")
    twins.assert_equal()


def test_a_correction_job_delays_expiry_only_for_its_rows_and_only_while_they_can_be_undone() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=HOUR, undo_retention_ms=3 * HOUR - QUARTER) as trial:
        twins = Twins(trial)
        twins.create(ttl_hours=8, views={"hourly": VIEWS["hourly"]})
        for hour in range(12):
            twins.insert(hour, hour + 1)
            twins.sql("UPDATE plant.pumps SET flow = flow + 1 WHERE pump = 'p'")
            twins.sql(f"UPDATE twin.pumps SET flow = flow + 1 WHERE time >= {twins.start + hour * HOUR}")
            twins.pass_hours(1)
        assert twins.erased_hours("twin") >= 12 - 8
        assert 12 - 8 - 3 <= twins.erased_hours("plant") < 12 - 8 - 1
        twins.sql(f"ALTER MATERIALIZED VIEW plant.hourly FREEZE BEFORE {twins.start + 10 * HOUR}")
        assert trial.state().grace.history
        twins.pass_hours(4)
        trial.until(lambda: not trial.state().grace.history)
