"""Each reading keeps the limit of its time, whatever happens to the attribute, its table or the write."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.alerts import refresher
from iotdb_cluster.coordinator.alerts.readings import ReadingSource
from iotdb_cluster.coordinator.histories.dating import Dating
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from tests.coordinator.alerts.harness import DAY, HOUR, MINUTE, SECOND, AlertTrial
from tests.coordinator.mqtt.fleet import T0, Fleet
from tests.coordinator.mqtt.test_races import preceded_by
from tests.support.linked_clusters import LinkedClusters
from tests.support.simulated_backups import run_job
from tests.support.simulated_sessions import ATTRIBUTE, FIELD, TAG, SqlSession

WARM = "CREATE ALERT warm ON rooms WHEN temp > max_temp"
NOW = -1  # stands for any time of the clock


class Rooms(AlertTrial):
    """The unit `a` has the limit -15, and an excursion from hour 6 to hour 7 of a past day."""

    def __init__(self, **changes: Any) -> None:
        super().__init__(**changes)
        self.start = self.now // HOUR * HOUR - 2 * DAY
        self.send((6, "-15", 4), (7, "-15", -20))

    def at(self, hour: float) -> int:
        return self.start + int(hour * HOUR)

    def insert(self, *rows: tuple[float, str | None, float], unit: str = "a", table: str = "rooms") -> str:
        values = (
            f"({self.at(hour)}, 'north', '{unit}', {repr(limit) if limit else 'NULL'}, {temp})"
            for hour, limit, temp in rows
        )
        return f"INSERT INTO {table} (time, site, unit, max_temp, temp) VALUES {', '.join(values)}"

    def send(self, *rows: tuple[float, str | None, float], **names: str) -> None:
        self.sql(self.insert(*rows, **names))

    def hour(self, time: int) -> float:
        return time if not time else NOW if time > self.start + DAY else (time - self.start) / HOUR

    def starts(self, alert: str = "warm") -> list[float]:
        self.sql(f"REFRESH ALERT {alert}")
        return [self.hour(time) for (time,) in self.sql(f"SELECT time FROM {alert} ORDER BY time")]

    def entries(self, table: str = "rooms_history") -> list[tuple[float, str]]:
        return [(self.hour(row[0]), row[-1]) for row in self.sql(f"SELECT * FROM {table} ORDER BY time")]

    def tables(self) -> list[str]:
        return [row[0] for row in self.sql("SHOW TABLES")]

    def undo_last(self) -> None:
        self.sql(f"UNDO {max(record.number for record in self.state().undo.all())}")


@pytest.fixture
def rooms() -> Iterator[Rooms]:
    with Rooms() as trial:
        assert "plant.rooms_history records changes" in trial.sql.response(f"{WARM} NOTIFY hook")
        yield trial


def test_a_new_limit_and_a_backlog_with_the_old_one_change_no_other_reading(rooms: Rooms) -> None:
    assert (rooms.starts(), rooms.entries()) == ([6], [])
    rooms.send((12, "8", 5), (13, None, 6))
    assert (rooms.starts(), rooms.entries()) == ([6], [(0, "-15"), (12, "8")])
    rooms.send((9, "-15", -9), (10, "-15", -20))
    assert rooms.starts() == [6, 9]
    assert rooms.sql("SELECT DISTINCT max_temp FROM rooms") == [("-15",)]
    assert rooms.entries() == [(0, "-15"), (12, "8"), (NOW, "-15")]
    rooms.send((12.5, "-15", 0))  # the attribute's value, but older than its last change
    assert rooms.entries() == [(0, "-15"), (12, "8"), (12.5, "-15"), (13, "8"), (NOW, "-15")]
    preview = rooms.sql("PREVIEW ALERT ON rooms WHEN temp > max_temp")
    assert [rooms.hour(row[0]) for row in preview] == rooms.starts() == [6, 9, 12.5]


def test_update_applies_from_now_on_and_the_history_can_backdate_it(rooms: Rooms) -> None:
    rooms.sql("UPDATE rooms SET max_temp = '-30'")
    assert rooms.starts() == [6]
    rooms.write("a", (0, -20))
    assert rooms.starts() == [6, NOW]
    rooms.sql(f"INSERT INTO rooms_history VALUES ({rooms.at(6.5)}, 'north', 'a', '-30')")
    assert rooms.starts() == [6]
    assert rooms.sql("SELECT end_time FROM warm") == [(None,)]
    rooms.sql("DELETE FROM rooms_history WHERE time > 0")
    assert (rooms.starts(), rooms.sql("SELECT end_time FROM warm")) == ([6], [(rooms.at(7),)])
    rooms.sql("UPDATE rooms SET max_temp = '-30'")  # the attribute has this value, but the history no longer has
    rooms.sql("UPDATE rooms SET max_temp = NULL")
    assert rooms.entries() == [(0, "-15"), (NOW, "-30"), (NOW, "")]


def test_a_first_value_applies_backward_and_a_silence_tests_the_present_one(rooms: Rooms) -> None:
    rooms.send((1, None, 9), (2, None, 0), unit="b")
    assert rooms.sql.response("CREATE ALERT quiet ON rooms WHEN SILENT() AND max_temp < 0 FOR 1d") == ""
    assert (rooms.starts(), rooms.starts("quiet")) == ([6], [7])
    rooms.sql("UPDATE rooms SET max_temp = '5'")
    assert (rooms.starts(), rooms.starts("quiet")) == ([1, 6], [])
    rooms.send((3, "1", 2), (4, None, 2), (5, "7", 2), unit="c")
    assert rooms.starts() == [1, 3, 6]
    rooms.sql("INSERT INTO rooms_history VALUES (0, 'north', 'd', '50')")  # as that of an expired device
    rooms.send((2, "1", 2), unit="d")
    assert rooms.starts() == [1, 2, 3, 6]


@pytest.mark.parametrize("zeros", [0, 9, 40])
def test_values_within_a_write_count_although_its_last_is_the_present_one(rooms: Rooms, zeros: int) -> None:
    low, high = (f"{'0' * zeros}{digit}" for digit in "18")
    for hour in (8, 9, 10, 11):
        rooms.send((hour, high, 5))
    rooms.send((12, high, 5), (13, None, 5), (14, low, 5), (15, high, 5))
    assert rooms.starts() == [6, 14]


def test_tablets_lines_and_messages_date_their_values() -> None:
    with AlertTrial() as trial:
        fleet = Fleet(trial, "rule")
        fleet.add_field("top", "ATTRIBUTE")
        assert fleet.publish({"t": 1, "a": 5.5, "top": "1"}) == ["stored"]
        fleet.sql(f"CREATE ALERT {fleet.name}.high ON {fleet.table} WHEN a > top")
        assert fleet.publish({"t": 2, "a": 5.5, "top": "9"}, {"t": 3, "a": 5.5, "top": "2"}) == ["stored"] * 2
        line = f"{fleet.name}/lines", f"rooms,site=north,unit={fleet.name},top=8 a=5.5 {T0 + 4}"
        assert trial.run(fleet.deliver(line)) == ["stored"]
        columns = [(name, ClientType.STRING, kind) for name, kind in (("site", TAG), ("unit", TAG), ("top", ATTRIBUTE))]
        fleet.sql.session.database = fleet.name
        fleet.sql.insert(
            "rooms", [*columns, ("a", ClientType.DOUBLE, FIELD)], [(T0 + 5, "north", fleet.name, "3", 5.5)]
        )
        fleet.sql("REFRESH ALERT high")
        assert fleet.sql("SELECT time FROM high ORDER BY 1") == [(T0 + 1,), (T0 + 3,), (T0 + 5,)]


def test_a_write_with_the_present_value_makes_one_call_as_without_a_history(rooms: Rooms) -> None:
    rooms.send((12, "8", 5))
    for hour in (13, 14, 15):
        rooms.send((hour, "8", 5))
    with (
        patch.object(SchemaChanges, "read_schema", autospec=True, side_effect=SchemaChanges.read_schema) as reads,
        patch.object(Dating, "__init__", side_effect=AssertionError),
    ):
        rooms.send((16, "8", 5), (17, "8", 5))
    assert reads.call_count == 1

    with preceded_by(rooms, WriteService, "write_table_rows", "DELETE DEVICES FROM rooms"):
        rooms.send((18, "8", 5))
    assert rooms.sql("SELECT max_temp FROM rooms") == [("8",)]


def test_a_row_that_arrives_during_a_round_has_its_own_limit(rooms: Rooms) -> None:
    rooms.sql("UPDATE rooms SET max_temp = '-16'")
    rooms.starts()
    rooms.wait(MINUTE)
    raised = "INSERT INTO rooms (site, unit, max_temp, temp) VALUES ('north', 'a', '8', 5)"
    with preceded_by(rooms, ReadingSource, "read", raised):
        rooms.write("a", (2 * SECOND, 0), (SECOND, -20))
        rooms.wait(MINUTE)
    assert rooms.told() == [("a", "ended")]


def test_refused_rows_leave_no_entry(rooms: Rooms) -> None:
    rooms.sql("ALTER TABLE rooms SET PROPERTIES TTL=3d")
    rooms.sql.code(rooms.insert((8, "1", 0), (-100, "2", 0)))
    assert rooms.sql("SELECT DISTINCT max_temp FROM rooms") == [("1",)]
    assert rooms.entries() == [(0, "-15"), (8, "1")]
    rooms.sql.code(rooms.insert((9, "x" * 100_000, 0)))
    assert rooms.entries()[-1] == (NOW, "1")


def test_the_next_write_repairs_an_interrupted_one(rooms: Rooms) -> None:
    for hour in (8, 9):
        rooms.send((hour, "-15", -20))
    with patch.object(AttributeWriter, "write", side_effect=OutcomeUnknown("no quorum")):
        rooms.sql.code(rooms.insert((12, "8", 5)))
    rooms.send((13, "-15", 5))
    assert rooms.starts() == [6, 13]


def test_undo_removes_the_entry_of_an_update_unless_rows_have_repeated_its_value(rooms: Rooms) -> None:
    rooms.sql("UPDATE rooms SET max_temp = '80'")
    rooms.write("a", (0, 5))
    assert rooms.starts() == [6]
    rooms.undo_last()
    assert (rooms.starts(), rooms.entries()) == ([6, NOW], [(0, "-15")])

    rooms.sql("UPDATE rooms SET max_temp = '8'")
    rooms.sql("INSERT INTO rooms (site, unit, max_temp, temp) VALUES ('north', 'a', '8', 5)")
    rooms.undo_last()
    assert rooms.sql("SELECT DISTINCT max_temp FROM rooms") == [("8",)]
    assert rooms.entries() == [(0, "-15"), (NOW, "8")]


def test_undo_of_an_update_from_before_the_history_applies_from_now_on() -> None:
    with Rooms() as rooms:
        rooms.sql("UPDATE rooms SET max_temp = '1'")
        rooms.sql(WARM)
        rooms.sql("UPDATE rooms SET max_temp = '2'")
        rooms.sql("UNDO 2")
        rooms.sql("UNDO 1")
        assert rooms.entries() == [(0, "1"), (NOW, "-15")]


def test_the_history_follows_its_table(rooms: Rooms) -> None:
    sql, entries = rooms.sql, [(0, "-15"), (12, "8")]
    rooms.send((12, "8", 5))
    for change in ("ADD COLUMN x STRING", "DROP COLUMN max_temp", "RENAME COLUMN unit TO box"):
        with pytest.raises(CallerError, match="is a history"):
            sql(f"ALTER TABLE rooms_history {change}")
    with pytest.raises(CallerError, match=r"the alert 'plant\.warm' reads"):
        sql("DROP TABLE rooms_history")

    for statement, left in (("DELETE DEVICES FROM rooms", [(0,)]), ("DROP TABLE rooms", None)):
        sql(statement)
        assert (sql("SELECT count(*) FROM rooms_history") if "rooms_history" in rooms.tables() else None) == left
        rooms.undo_last()
        assert (rooms.starts(), rooms.entries()) == ([6], entries)
    sql("ALTER TABLE rooms DROP COLUMN max_temp")
    rooms.wait(2 * MINUTE)  # the values of dropped columns are purged meanwhile
    assert [row[0] for row in sql("DESC rooms_history")] == ["time", "site", "unit"]
    rooms.undo_last()

    for change in (
        "RENAME COLUMN max_temp TO top",
        "RENAME COLUMN unit TO box",
        "ADD COLUMN shelf TAG",
        "RENAME TO boxes",
    ):
        sql(f"ALTER TABLE rooms {change}")
    rooms.restart_all()
    assert [row[0] for row in sql("DESC boxes_history")] == ["time", "site", "box", "shelf", "top"]
    assert (rooms.starts(), rooms.entries("boxes_history")) == ([6], entries)

    sql("DROP ALERT warm")
    sql("UPDATE boxes SET top = '9'")
    assert rooms.entries("boxes_history") == [*entries, (NOW, "9")]
    sql("DROP TABLE boxes_history")
    sql("UPDATE boxes SET top = '10'")
    assert rooms.tables() == ["boxes"]


def test_a_history_takes_a_free_name_and_further_attributes() -> None:
    with Rooms() as rooms:
        rooms.sql("CREATE TABLE rooms_history (note STRING)")
        rooms.sql("ALTER TABLE rooms ADD COLUMN min_temp ATTRIBUTE")
        rooms.sql("UPDATE rooms SET min_temp = '-18'")
        assert "rooms_history_2" in rooms.sql.response(WARM)
        rooms.sql("CREATE ALERT outside ON rooms WHEN temp NOT BETWEEN min_temp AND max_temp + 30")
        rooms.sql("UPDATE rooms SET min_temp = '-30', max_temp = '30'")
        assert (rooms.starts(), rooms.starts("outside")) == ([6], [7])


def test_a_restored_table_has_its_history(rooms: Rooms) -> None:
    rooms.send((12, "8", 5))
    assert not run_job(rooms, "backup", repository="/backup").get("error")
    for copy, table in (("whole", ""), ("single", "rooms"), ("alone", "rooms_history")):
        selection = {"database": "plant", "table": table, "new_database": copy}
        assert not run_job(rooms, "restore", repository="/backup", **selection).get("error")
    rooms.sql("CREATE ALERT single.warm ON single.rooms WHEN temp > max_temp")
    for copy in ("whole", "single"):
        rooms.send((13, "1", 5), table=f"{copy}.rooms")
        assert rooms.starts(f"{copy}.warm") == [6, 13]
        assert rooms.entries(f"{copy}.rooms_history") == [(0, "-15"), (12, "8"), (13, "1")]
    rooms.sql("ALTER TABLE alone.rooms_history ADD COLUMN note STRING")
    assert rooms.entries() == [(0, "-15"), (12, "8")]


def test_a_history_is_a_table_for_grants(rooms: Rooms) -> None:
    rooms.send((6, "1", 0), unit="b")
    for user, grant in (("anna", "DATABASE plant WHERE unit = 'b'"), ("bert", "plant.rooms")):
        rooms.sql(f"CREATE USER {user} 'Secret-12345678'")
        rooms.sql(f"GRANT SELECT, INSERT ON {grant} TO USER {user}")
    anna, bert = (SqlSession(rooms, user=user) for user in ("anna", "bert"))
    bert("UPDATE rooms SET max_temp = '2'")
    with pytest.raises(CallerError, match="No permissions"):
        bert("SELECT * FROM rooms_history")
    with pytest.raises(CallerError, match="No permissions"):
        anna("INSERT INTO rooms_history VALUES (5, 'north', 'a', '99')")
    for change in ("unit TO box", "site TO unit"):
        rooms.sql(f"ALTER TABLE rooms RENAME COLUMN {change} FORCE")
        assert anna("SELECT box, max_temp FROM rooms_history ORDER BY time") == [("b", "1"), ("b", "2")]

    rooms.sql("CREATE USER carl 'Secret-12345678'")
    for grant in ("DROP ON plant.rooms", "CREATE ON plant.mine", "SELECT ON plant.mine_history"):
        rooms.sql(f"GRANT {grant} TO USER carl")
    with pytest.raises(CallerError, match=r"SELECT ON plant\.rooms"):
        SqlSession(rooms, user="carl")("ALTER TABLE rooms RENAME TO mine")


def test_a_new_history_has_the_grants_of_a_renamed_tag() -> None:
    with Rooms() as rooms:
        rooms.send((6, "1", 0), unit="b")
        rooms.sql("CREATE USER anna 'Secret-12345678'")
        rooms.sql("GRANT SELECT ON DATABASE plant WHERE unit = 'b' TO USER anna")
        rooms.sql("ALTER TABLE rooms RENAME COLUMN unit TO box")
        rooms.sql(WARM)
        rooms.sql("UPDATE rooms SET max_temp = '2'")
        assert SqlSession(rooms, user="anna")("SELECT DISTINCT box FROM rooms_history") == [("b",)]


@pytest.mark.slow
def test_a_stored_alert_gets_an_empty_history_after_the_upgrade() -> None:
    with pytest.MonkeyPatch.context() as previous_release:
        previous_release.setattr("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL)
        with Rooms() as rooms:
            assert rooms.sql.response(WARM) == ""
            rooms.sql("UPDATE rooms SET max_temp = '-25'")
            before = rooms.starts(), rooms.sql("SELECT * FROM warm")
            assert rooms.tables() == ["rooms", "warm"]
            previous_release.undo()
            rooms.restart_all()
            rooms.poll(lambda: rooms.state().tables.get("plant", "rooms_history") is not None)
            assert rooms.entries() == []
            rooms.sql("UPDATE rooms SET max_temp = '8'")
            assert (rooms.starts(), rooms.sql("SELECT * FROM warm")) == before


@pytest.mark.slow
def test_entries_that_ended_before_the_ttl_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refresher, "UPKEEP_MS", MINUTE)
    with Rooms(ttl_grace_ms=0, undo_retention_ms=0) as rooms:
        rooms.sql(WARM)
        rooms.send((8, "1", 0), (9, "2", 0), (23, None, 3), (23.5, "4", 3))
        rooms.sql(f"ALTER TABLE rooms SET PROPERTIES TTL={rooms.now - rooms.at(12)}")
        rooms.until(lambda: rooms.state().tables.get("plant", "warm").derivation.expired_before > 0, 3 * HOUR)
        rooms.wait(3 * MINUTE)
        assert (rooms.starts(), rooms.entries()) == ([6, 23], [(9, "2"), (23.5, "4")])
        rooms.sql("UPDATE rooms SET max_temp = '5'")
        assert (rooms.starts(), rooms.entries()) == ([6, 23], [(9, "2"), (23.5, "4"), (NOW, "5")])


@pytest.mark.slow
def test_a_center_keeps_its_own_history() -> None:
    with LinkedClusters() as pair:
        pair.edge("CREATE TABLE meters (meter TAG, top ATTRIBUTE, kw DOUBLE)")
        pair.edge("INSERT INTO meters VALUES (1, 'a', '1', 5.0), (2, 'a', '1', 0.0)")
        pair.edge("CREATE ALERT high ON meters WHEN kw > top")
        pair.link()
        for _ in range(2):
            pair.flush()
        assert [row[0] for row in pair.center("SHOW TABLES")] == ["high", "meters"]
        pair.center("CREATE ALERT central ON meters WHEN kw > top")
        pair.edge("UPDATE meters SET top = '9'")
        pair.flush()
        pair.center("REFRESH ALERT central")
        assert pair.center("SELECT time FROM central") == [(1,)]
        assert pair.center("SELECT top FROM meters_history ORDER BY time") == [("1",), ("9",)]


def test_rows_that_are_written_again_with_the_latest_limit_keep_their_own(rooms: Rooms) -> None:
    rooms.sql("UPDATE rooms SET max_temp = '8'")
    entries = rooms.entries()
    rooms.sql("INSERT INTO rooms SELECT * FROM rooms")
    assert (rooms.starts(), rooms.entries()) == ([6], entries)
    rooms.send((5, "8", 4), (6, "8", 5), (6.5, "8", 4), (7, "8", -20))  # only the first and the third are new
    assert rooms.starts() == [6]
    assert rooms.entries()[1:5] == [(5, "8"), (6, "-15"), (6.5, "8"), (7, "-15")]


def test_a_backdated_limit_ends_at_the_present(rooms: Rooms) -> None:
    rooms.sql("INSERT INTO rooms_history VALUES (now() - 1h, 'north', 'a', '70'), (0, 'north', 'unborn', '70')")
    rooms.simulation.run_until(SECOND)
    rooms.write("a", (MINUTE, 9), (0, 9))
    assert rooms.starts() == [6, NOW]
    assert rooms.sql("SELECT count(*) FROM warm WHERE time > now() - 30s") == [(1,)]
    assert rooms.sql("SELECT max_temp FROM rooms_history WHERE unit = 'unborn'") == [("70",)]


@pytest.mark.parametrize(
    "edit",
    [
        "UPDATE rooms_history SET max_temp = '70' WHERE time > 0",
        "DELETE FROM rooms_history WHERE max_temp = '-30'",
        "DELETE FROM rooms_history WHERE time > 0",
    ],
)
def test_a_corrected_history_leaves_the_present_to_the_attribute(rooms: Rooms, edit: str) -> None:
    rooms.sql("UPDATE rooms SET max_temp = '-30'")
    rooms.simulation.run_until(SECOND)
    rooms.sql(edit)
    rooms.simulation.run_until(SECOND)
    rooms.write("a", (0, -20))
    assert rooms.starts() == [6, NOW]
