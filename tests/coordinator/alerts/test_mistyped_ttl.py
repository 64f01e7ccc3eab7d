"""An alert has the episodes of all readings again after a TTL has hidden some of them by mistake."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.alerts.harness import HOUR, MINUTE, AlertTrial
from tests.support.simulated_sessions import SqlSession

HIDDEN_MINUTES = 60  # of the five hours of `Room`; an alert leaves out two more, which are about to expire


class Room:
    """One device, whose times are minutes from five hours ago."""

    def __init__(self, trial: AlertTrial) -> None:
        self.trial = trial
        self.sql = trial.sql
        self.start = trial.now - 5 * HOUR
        self.sql("ALTER TABLE rooms SET PROPERTIES TTL=30d")
        self.trial.send_command(1, "erase-expired")

    def write(self, column: str, values: dict[int, float]) -> None:
        rows = ", ".join(f"({self.start + minute * MINUTE}, 'a', {value})" for minute, value in values.items())
        self.sql(f"INSERT INTO rooms (time, unit, {column}) VALUES {rows}")

    def delete(self, minute: int) -> None:
        self.sql(f"DELETE FROM rooms WHERE time = {self.start + minute * MINUTE}")

    def episodes(self) -> list[tuple]:
        self.sql("REFRESH ALERT watch")
        rows = self.sql("SELECT time, end_time, worst FROM watch WHERE end_time IS NOT NULL ORDER BY time")
        return [((start - self.start) / MINUTE, (end - self.start) / MINUTE, worst) for start, end, worst in rows]

    def hide(self, minutes: int) -> None:
        self.sql(f"ALTER TABLE rooms SET PROPERTIES TTL={self.trial.now - self.start - minutes * MINUTE}")

    @contextmanager
    def mistyped_ttl(self, *, restarts: bool) -> Iterator[None]:
        """Hide the first rows, let the alert evaluate the changes of the block, and correct the TTL."""
        self.hide(HIDDEN_MINUTES)
        yield
        self.episodes()
        if restarts:
            self.trial.restart_all()
        self.sql("ALTER TABLE rooms SET PROPERTIES TTL=30d")


@pytest.fixture
def room() -> Iterator[Room]:
    with AlertTrial(ttl_grace_ms=HOUR) as trial:
        yield Room(trial)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_hidden_reading_becomes_the_worst(room: Room, restarts: bool) -> None:
    room.write("temp", {10: 6, 20: 8, 100: 7, 110: 9, 120: 0})
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5")
    assert room.episodes() == [(10, 120, 9)]
    with room.mistyped_ttl(restarts=restarts):
        room.delete(110)
    assert room.episodes() == [(10, 120, 8)]


def test_each_longer_ttl_shows_further_readings(room: Room) -> None:
    room.write("temp", {10: 8, 40: 7, 100: 6, 110: 9, 120: 0})
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5")
    assert room.episodes() == [(10, 120, 9)]
    with room.mistyped_ttl(restarts=False):
        room.delete(110)
        assert room.episodes() == [(10, 120, 6)]
        room.hide(30)
        assert room.episodes() == [(10, 120, 7)]
    assert room.episodes() == [(10, 120, 8)]


@pytest.mark.parametrize("later", [{}, {70: 7}])
def test_an_episode_starts_with_a_hidden_reading(room: Room, later: dict[int, float]) -> None:
    room.write("temp", {55: 6, 65: 0, 120: 0} | later)
    room.write("temp", {75: 0})
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5 FOR 20m")
    assert room.episodes() == []
    with room.mistyped_ttl(restarts=False):
        room.delete(65)
        room.delete(75)
    assert room.episodes() == [(55, 120, 7 if later else 6)]


def test_a_silence_follows_a_hidden_reading(room: Room) -> None:
    room.write("temp", {55: 1, 70: 1, 85: 1})
    room.sql("CREATE ALERT watch ON rooms WHEN SILENT(temp) FOR 20m")
    assert room.episodes() == []
    with room.mistyped_ttl(restarts=False):
        room.delete(70)
    assert [episode[:2] for episode in room.episodes()] == [(55, 85)]


def test_a_hidden_value_still_completes_later_rows(room: Room) -> None:
    room.write("load", {10: 3})
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5 AND load > 1")
    assert room.episodes() == []
    with room.mistyped_ttl(restarts=False):
        room.write("temp", {200: 6, 210: 0})
    assert room.episodes() == [(200, 210, 6)]


def test_a_value_ends_with_the_grace_period(room: Room) -> None:
    room.write("load", {10: 3})
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5 AND load > 1")
    room.hide(HIDDEN_MINUTES)
    room.trial.send_command(1, "erase-expired")
    room.write("temp", {200: 6, 210: 0})
    assert room.episodes() == []


@pytest.mark.parametrize(
    ("earlier_ttls", "view_ttl", "expected"),
    [
        ({}, "", ["a", "b"]),
        ({"root.line.sheds.**": MINUTE}, "", ["a", "b"]),
        ({"root.line.presses.b": 4 * HOUR}, "", ["a"]),
        ({}, f"WITH (ttl={4 * HOUR})", ["a", "b"]),
    ],
)
def test_each_device_of_the_tree_keeps_the_values_of_its_earlier_ttl(
    room: Room, earlier_ttls: dict[str, int], view_ttl: str, expected: list[str]
) -> None:
    tree = SqlSession(room.trial, tables=False)
    for unit in "ab":
        tree(f"INSERT INTO root.line.presses.{unit} (time, rpm) VALUES ({room.start}, 3)")
        tree(f"INSERT INTO root.line.presses.{unit} (time, bar) VALUES ({room.start + 2 * HOUR}, 0)")
    for path, ttl_ms in earlier_ttls.items():
        tree(f"SET TTL TO {path} {ttl_ms}")
    room.trial.send_command(1, "erase-expired")
    room.sql(f"CREATE VIEW presses (unit TAG, bar FIELD, rpm FIELD) {view_ttl} AS root.line.presses.**")
    room.sql("CREATE ALERT watch ON presses WHEN bar > 5 AND rpm > 1")

    tree(f"SET TTL TO root.line.presses.** {4 * HOUR + 30 * MINUTE}")
    for unit in "ab":
        tree(f"INSERT INTO root.line.presses.{unit} (time, bar) VALUES ({room.start + 3 * HOUR}, 6)")
    room.sql("REFRESH ALERT watch")
    assert [unit for (unit,) in room.sql("SELECT unit FROM watch ORDER BY unit")] == expected


def test_the_ttl_of_a_view_over_the_tree_ends_no_value(room: Room) -> None:
    tree, sql = SqlSession(room.trial, tables=False), room.sql

    def write(column: str, values: dict[int, float]) -> None:
        rows = ", ".join(f"({room.start + minute * MINUTE}, {value})" for minute, value in values.items())
        tree(f"INSERT INTO root.line.a (time, {column}) VALUES {rows}")

    write("rpm", {0: 3})
    write("bar", {0: 9, 20: 1, 100: 8, 270: 6, 290: 1})
    sql("CREATE VIEW presses (unit TAG, bar FIELD, rpm FIELD) AS root.line.**")
    sql("CREATE ALERT watch ON presses WHEN bar > 5 AND rpm > 1")
    assert room.episodes() == [(0, 20, 9), (100, 290, 8)]
    sql("ALTER VIEW presses SET PROPERTIES TTL=1h")
    write("bar", {50: 7, 60: 1, 280: 7, 292: 7, 294: 1})
    assert room.episodes() == [(0, 20, 9), (100, 290, 8), (292, 294, 7)]
    room.trial.wait(MINUTE)
    assert sql("SELECT unjudged_devices FROM information_schema.alerts") == [(0,)]
    sql("ALTER VIEW presses SET PROPERTIES TTL='INF'")
    assert room.episodes() == [(0, 20, 9), (50, 60, 7), (100, 290, 8), (292, 294, 7)]


def test_an_alert_stops_while_readings_expire_too_soon_to_be_evaluated(room: Room) -> None:
    room.sql("CREATE ALERT watch ON rooms WHEN temp > 5")
    room.write("temp", {10: 6, 20: 0})
    room.sql("ALTER TABLE rooms SET PROPERTIES TTL=100")
    with pytest.raises(CallerError, match=r"a TTL of 100ms .* raise it to at least 10s"):
        room.episodes()
    room.sql("ALTER TABLE rooms SET PROPERTIES TTL=100y")
    room.write("temp", {30: 7, 40: 0})
    assert room.episodes() == [(10, 20, 6), (30, 40, 7)]
