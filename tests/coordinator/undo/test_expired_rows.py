"""An undo counts the rows that a TTL hides, and is refused if it would lose rows that nobody has let expire."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.undo.support import slip, tree_session
from tests.coordinator.views.support import DAY, HOUR, advance_clocks, start_of_next_hour
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def create_tanks(trial: Trial, ttl: str = f"WITH (TTL={10 * HOUR})") -> tuple[SqlSession, int]:
    """Create two tanks with a row in each of the last eight hours, and return the start of the present one."""
    sql, now = SqlSession(trial), start_of_next_hour(trial)
    sql("CREATE DATABASE plant")
    sql(f"CREATE TABLE tanks (tank TAG, depth DOUBLE, note STRING) {ttl}")
    rows = ", ".join(f"({now - age * HOUR}, '{tank}', {age}, 'ok')" for age in range(8) for tank in "xy")
    sql(f"INSERT INTO tanks (time, tank, depth, note) VALUES {rows}")
    return sql, now


@pytest.mark.parametrize(
    ("mistake", "expired"),
    [
        ("DELETE FROM tanks WHERE tank = 'x'", "3 rows"),
        ("UPDATE tanks SET depth = 0", "6 rows"),
        ("DROP TABLE tanks", "6 rows"),
        ("ALTER TABLE tanks DROP COLUMN note", "6 rows"),
    ],
)
def test_rows_that_have_expired_meanwhile_are_counted(trial: Trial, mistake: str, expired: str) -> None:
    sql, _ = create_tanks(trial)
    assert "Expired" not in sql.message(f"UNDO {slip(sql, mistake)}")
    number = slip(sql, mistake)
    advance_clocks(trial, 5 * HOUR)
    assert f"hidden by the TTL of plant.tanks: {expired}." in sql.message(f"UNDO {number}")
    assert sql("SELECT count(*), sum(depth), count(note) FROM tanks") == [(10, 20, 10)]


def test_rows_under_a_ttl_that_was_shortened_since_are_counted_and_keep_its_grace_period() -> None:
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=DAY) as trial:
        sql, _ = create_tanks(trial, "")
        number = slip(sql, "DELETE FROM tanks")
        sql(f"ALTER TABLE tanks SET PROPERTIES TTL={2 * HOUR}")
        assert "hidden by the TTL of plant.tanks: 12 rows." in sql.message(f"UNDO {number}")
        sql("FLUSH")
        trial.simulation.run_until(30_000)
        sql("ALTER TABLE tanks SET PROPERTIES TTL='INF'")
        assert sql("SELECT count(*) FROM tanks") == [(16,)]


@pytest.mark.parametrize("way_on", ["rename", "expire"])
def test_interim_rows_that_the_dropped_table_would_have_rejected(trial: Trial, way_on: str) -> None:
    sql, now = create_tanks(trial)
    number = slip(sql, "DROP TABLE tanks")
    sql("CREATE TABLE tanks (tank TAG, depth DOUBLE)")
    sql(f"INSERT INTO tanks (time, tank, depth) VALUES ({now - 3 * DAY}, 'z', 1), ({now}, 'z', 2)")
    with pytest.raises(CallerError, match=r"nothing was changed: .* TTL of 10h, which would hide 1 row of the new"):
        sql(f"UNDO {number} FORCE")
    assert sql("SELECT count(*) FROM tanks") == [(2,)]
    if way_on == "rename":
        sql("ALTER TABLE tanks RENAME TO history")
        sql(f"UNDO {number} FORCE")
        assert sql("SELECT (SELECT count(*) FROM tanks), count(*) FROM history") == [(16, 2)]
    else:
        sql(f"ALTER TABLE tanks SET PROPERTIES TTL={10 * HOUR}")
        sql(f"UNDO {number}")
        assert sql("SELECT count(*) FROM tanks") == [(17,)]


def test_interim_rows_that_would_have_expired_anyway_are_counted(trial: Trial) -> None:
    sql, now = create_tanks(trial)
    number = slip(sql, "DROP TABLE tanks")
    sql("CREATE TABLE tanks (tank TAG, depth DOUBLE)")
    sql(f"INSERT INTO tanks (time, tank, depth) VALUES ({now - 9 * HOUR}, 'z', 1)")
    advance_clocks(trial, HOUR)
    assert "hidden by the TTL of plant.tanks: 1 row." in sql.message(f"UNDO {number}")


def wells(trial: Trial, *ages_in_days: int) -> SqlSession:
    tree, now = tree_session(trial), trial.nodes[1].context.clock.wall_ms()
    for age in ages_in_days:
        tree(f"INSERT INTO root.wells.w(time, a, b) VALUES ({now - age * DAY}, {age}, 1)")
    return tree


def test_a_new_database_with_a_shorter_ttl_is_changed_first(trial: Trial) -> None:
    tree = wells(trial, 50, 9, 1)
    number = slip(tree, "DELETE DATABASE root.wells")
    tree(f"CREATE DATABASE root.wells WITH TTL={7 * DAY}")
    with pytest.raises(CallerError, match=r"hide 4 points of the deleted one.* run UNSET TTL TO root\.wells in"):
        tree(f"UNDO {number}")
    assert tree("SELECT a FROM root.wells.w") == []
    tree("UNSET TTL TO root.wells")
    tree(f"UNDO {number}")
    assert [a for (a,) in tree("SELECT a FROM root.wells.w")] == [50, 9, 1]


def test_a_shorter_ttl_that_hides_nothing_is_no_obstacle(trial: Trial) -> None:
    tree = wells(trial, 2, 1)
    number = slip(tree, "DELETE DATABASE root.wells")
    tree(f"CREATE DATABASE root.wells WITH TTL={7 * DAY}")
    tree(f"UNDO {number}")
    assert len(tree("SELECT a FROM root.wells.w")) == 2


def test_the_ttl_of_a_deleted_database_does_not_hide_points_of_the_new_one(trial: Trial) -> None:
    tree = wells(trial, 1)
    tree(f"SET TTL TO root.wells {7 * DAY}")
    number = slip(tree, "DELETE DATABASE root.wells")
    wells(trial, 20)
    with pytest.raises(CallerError, match=r"TTL of 7d, which would hide 2 points of the new root\.wells"):
        tree(f"UNDO {number}")
    tree(f"SET TTL TO root.wells {30 * DAY}")
    tree(f"UNDO {number}")
    assert [a for (a,) in tree("SELECT a FROM root.wells.w")] == [20, 1]


def test_a_rule_that_was_set_while_a_database_was_deleted_has_a_grace_period() -> None:
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=DAY) as trial:
        tree = wells(trial, 50, 1)
        tree("FLUSH")
        number = slip(tree, "DELETE DATABASE root.wells")
        tree(f"SET TTL TO root.** {7 * DAY}")
        assert "hidden by the TTL of root.wells: 2 points." in tree.message(f"UNDO {number}")
        trial.simulation.run_until(30_000)
        tree("UNSET TTL TO root.**")
        assert len(tree("SELECT a FROM root.wells.w")) == 2
