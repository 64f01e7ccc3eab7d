"""A shorter TTL or a step of the clock hides rows at once, and erases them only after the grace period."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.views import source_changes
from iotdb_cluster.dialects import V0_12
from tests.coordinator.views.support import DAY, HOUR, WEEK, advance_clocks, refreshed, status
from tests.support.doctor import findings
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

YEARS_5 = 1_826 * DAY
ERASURE_MS = 12_000
DAILY = "CREATE OR REPLACE MATERIALIZED VIEW v AS SELECT date_bin(1d, time) AS time, count(*) AS n FROM m GROUP BY 1"


class Plant(Trial):
    """A cluster with the table `m`, which has a row every six hours of the 20 days before `today`."""

    def __init__(self, nodes: int = 1, **changes: Any) -> None:
        changes = {"ttl_grace_ms": Settings.ttl_grace_ms, "partition_interval_ms": WEEK, **changes}
        super().__init__(1, nodes=nodes, replication=nodes, **changes)
        self.sql = SqlSession(self)
        self.tree = SqlSession(self, tables=False)
        self.today = self.now() // DAY * DAY
        self.times = list(range(self.today - 20 * DAY, self.today, 6 * HOUR))
        self.sql("CREATE DATABASE plant")
        self.sql("CREATE TABLE m (kw DOUBLE) WITH (TTL=30d)")
        self.sql(f"INSERT INTO m VALUES {self.values()}")
        self.sql("FLUSH")
        self.send_command(1, "erase-expired")  # as if the table were older than the grace period
        self.simulation.run_until(2_000)

    def now(self) -> int:
        return self.world.clock.wall_ms()

    def values(self) -> str:
        return ", ".join(f"({time}, 1.0)" for time in self.times)

    def days(self, first: int = 20) -> list[tuple[int, int]]:
        return [(self.today - age * DAY, 4) for age in range(first, 0, -1)]

    def count(self, table: str = "m") -> int:
        return self.sql(f"SELECT count(*) FROM {table}")[0][0]

    def stored_count(self) -> int:
        """Remove the table's TTL, and return the number of rows that were not erased."""
        self.sql("ALTER TABLE m SET PROPERTIES TTL='INF'")
        return self.count()

    def wait(self, duration_ms: int = ERASURE_MS) -> None:
        self.simulation.run_until(duration_ms)

    def problems(self) -> list[str]:
        reports = self.send_command(1, "checkup"), self.send_command(1, "groups")
        return [f"{item.what}: {item.do}" for item in findings(*reports) if item.wrong and "erase" in item.what]

    def pending(self) -> dict[str, float]:
        (metric,) = (item for item in self.nodes[1].metrics() if item.name == "expiry_pending")
        return {cause: value for (cause,), value in metric.samples}

    def response(self, session: SqlSession, text: str) -> str:
        options = {"fetch_rows": 1, "timeout_ms": 0, "query_id": session.service.next_query_id()}
        completion = self.run(session.service.handler.execute(session.session, text, "any", **options))
        return "" if completion is None else " ".join((completion.message, *completion.warnings))

    def write_line(self, time: int, node: int = 1) -> None:
        session = SqlSession(self, node)
        self.run(session.service.handler.insert_lines(session.session, "plant", f"m kw=1 {time}".encode(), 1_000_000))


@pytest.fixture
def plant() -> Iterator[Plant]:
    with Plant() as trial:
        yield trial


# --- TTLs -------------------------------------------------------------------------------------------------------------


def test_mistyped_ttl_is_reported_and_can_be_corrected(plant: Plant) -> None:
    response = plant.response(plant.sql, "ALTER TABLE m SET PROPERTIES TTL=365")
    assert "(365 ms) are hidden now, and will be erased in 24 h" in response
    plant.wait(60_000)
    assert plant.count() == 0
    plant.write_line(plant.now() - 10_000)  # a collector's batch
    assert plant.sql.code(f"INSERT INTO m VALUES ({plant.today - DAY + 1}, 1)") == 607
    (problem,) = plant.problems()
    assert "hides rows of plant.m, which will be erased in 24 h" in problem
    assert plant.pending() == {"clock": 0, "ttl": 1}
    assert plant.response(plant.sql, "ALTER TABLE m SET PROPERTIES TTL=365d") == ""
    assert plant.count() == 81
    assert plant.problems() == []
    assert plant.state().grace.holds == {}


@pytest.mark.parametrize(
    ("tables", "creation", "target", "correction"),
    [
        (True, ["CREATE TABLE t (x DOUBLE) WITH (TTL=900)"], "t", "ALTER TABLE t SET PROPERTIES TTL=900d"),
        (
            True,
            ["CREATE DATABASE b WITH (TTL=900)", "CREATE TABLE b.t (x DOUBLE)"],
            "b.t",
            "ALTER TABLE b.t SET PROPERTIES TTL=900d",
        ),
        (False, ["CREATE DATABASE root.b WITH TTL=900"], "root.b.d", "SET TTL TO root.b.** 900d"),
    ],
)
@pytest.mark.parametrize("is_corrected_in_time", [True, False])
def test_a_ttl_that_is_given_at_creation_has_a_grace_period(
    tables: bool, creation: list[str], target: str, correction: str, is_corrected_in_time: bool
) -> None:
    with Plant(ttl_grace_ms=100_000) as plant:
        sql = plant.sql if tables else plant.tree
        for statement in (*creation, f"INSERT INTO {target}(time, x) VALUES (now(), 1)", "FLUSH"):
            sql(statement)
        plant.wait(60_000)
        (problem,) = plant.problems()
        assert "hides rows of" in problem
        plant.wait(0 if is_corrected_in_time else 100_000)
        sql(correction)
        assert len(sql(f"SELECT x FROM {target}")) == is_corrected_in_time


def test_a_new_table_whose_ttl_hides_nothing_is_no_problem(plant: Plant) -> None:
    plant.sql("CREATE TABLE t (x DOUBLE) WITH (TTL=1h)")
    plant.sql("INSERT INTO t VALUES (now(), 1)")
    plant.wait(60_000)
    assert plant.problems() == []


def test_creation_mentions_only_a_ttl_that_is_shorter_than_the_grace_period(plant: Plant) -> None:
    assert "hidden" not in plant.response(plant.sql, "CREATE TABLE lasting (x DOUBLE) WITH (TTL=90d)")
    assert "(90 ms) are hidden" in plant.response(plant.sql, "CREATE TABLE brief (x DOUBLE) WITH (TTL=90)")


def test_correction_that_is_still_too_short_is_reported_with_the_remaining_time() -> None:
    with Plant(ttl_grace_ms=100_000) as plant:
        plant.sql("ALTER TABLE m SET PROPERTIES TTL=30")
        plant.wait(50_000)
        response = plant.sql.message("ALTER TABLE m SET PROPERTIES TTL=2592000")  # 30 days in seconds
        # The recorded running time is 40 s, give or take a few milliseconds, and the rest is rounded down.
        assert re.search(r"\(43 min\) are hidden now, and will be erased in (59|60) s\.", response)
        assert plant.sql.message("ALTER TABLE m ADD COLUMN note STRING") == ""


def test_response_names_the_ttl_that_the_statement_has_set(plant: Plant) -> None:
    plant.tree("CREATE DATABASE root.grid")
    assert "(30 ms)" in plant.tree.message("SET TTL TO root.grid.a 30")
    assert "(7 days)" in plant.tree.message("SET TTL TO root.grid.b 7d")
    assert plant.tree.message("UNSET TTL FROM root.grid.a") == ""


def test_shorter_ttl_that_hides_nothing_is_no_problem(plant: Plant) -> None:
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=25d")
    assert plant.problems() == []


def test_command_erases_only_what_it_names(plant: Plant) -> None:
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES {plant.values()}")
    plant.sql("FLUSH")
    assert "will be erased" in plant.response(plant.tree, "SET TTL TO root.grid 1")
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=1")
    listed = plant.send_command(1, "erase-expired", dry_run=True)["pending"]
    assert sorted(row["name"] for row in listed) == ["plant.m", "root.grid"]
    assert "neither a database nor a table" in plant.send_command(1, "erase-expired", path="plants")["error"]
    assert "give root.grid" in plant.send_command(1, "erase-expired", path="root.grid.a")["error"]
    for path in ("plant", "Plant.M"):
        (row,) = plant.send_command(1, "erase-expired", path=path, dry_run=True)["pending"]
        assert (row["name"], row["ttl_ms"]) == ("plant.m", 1)
    assert [row["name"] for row in plant.send_command(1, "erase-expired", path="plant.m")["pending"]] == ["plant.m"]
    plant.wait()
    plant.tree("UNSET TTL FROM root.grid")
    assert plant.stored_count() == 0
    assert plant.tree("SELECT count(kw) FROM root.grid.a") == [(80,)]


def test_ordinary_expiry_continues_while_a_change_is_pending(plant: Plant) -> None:
    plant.sql("CREATE TABLE brief (kw DOUBLE) WITH (TTL=10s)")
    plant.tree("CREATE DATABASE root.brief WITH TTL=10s")
    plant.send_command(1, "erase-expired")
    plant.sql(f"INSERT INTO brief VALUES ({plant.now()}, 1)")
    plant.tree(f"INSERT INTO root.brief.a (time, kw) VALUES ({plant.now()}, 1)")
    plant.sql("ALTER TABLE brief SET PROPERTIES TTL=1")
    plant.sql("FLUSH")
    plant.wait(10_000 + ERASURE_MS)
    plant.sql("ALTER TABLE brief SET PROPERTIES TTL='INF'")
    plant.tree("UNSET TTL FROM root.brief")
    assert plant.count("brief") == 0
    assert plant.tree("SELECT kw FROM root.brief.a") == []


def test_mistyped_rule_also_spares_a_database_that_is_created_later(plant: Plant) -> None:
    plant.tree("SET TTL TO root.** 365")
    plant.wait(2_000)
    plant.tree("INSERT INTO root.late.a (kw) VALUES (1)")
    plant.sql("FLUSH")
    plant.wait()
    plant.tree("SET TTL TO root.** 365d")
    assert plant.tree("SELECT count(kw) FROM root.late.a") == [(1,)]


@pytest.mark.slow
@pytest.mark.parametrize(("restarts", "rows"), [(2, 80), (7, 0)])
def test_only_running_time_counts_and_it_survives_restarts(restarts: int, rows: int) -> None:
    with Plant(ttl_grace_ms=200_000) as plant:
        plant.sql("ALTER TABLE m SET PROPERTIES TTL=1")
        for _ in range(restarts):
            plant.wait(45_000)
            advance_clocks(plant, HOUR)  # the time for which the node is stopped
            plant.restart_all()
        assert plant.stored_count() == rows


def test_restore_starts_a_grace_period_of_its_own(plant: Plant) -> None:
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=365")
    assert not run_job(plant, "backup", repository="/backup")["failure"]
    plant.sql("DROP DATABASE plant")
    assert not run_job(plant, "restore", repository="/backup", database="plant")["failure"]
    plant.wait()
    assert plant.stored_count() == 80


def test_state_is_removed_with_its_table(plant: Plant) -> None:
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=10d")
    plant.send_command(1, "erase-expired")
    plant.wait()
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=5d")
    assert plant.state().grace.erased
    plant.sql("DROP TABLE m")
    plant.sql("PURGE UNDO")
    plant.until(lambda: not plant.state().grace)


def test_ttls_accept_durations(plant: Plant) -> None:
    old_client = SqlSession(plant, tables=False, dialect=V0_12)
    for number, (text, ttl_ms) in enumerate({"365d": 365 * DAY, "'1d12H'": 36 * HOUR, "1y": 365 * DAY, "7": 7}.items()):
        plant.sql(f"CREATE DATABASE d{number} WITH (TTL={text})")
        plant.sql(f"ALTER TABLE m SET PROPERTIES TTL={text}")
        plant.tree(f"CREATE DATABASE root.a{number} WITH TTL={text}")
        plant.tree(f"SET TTL TO root.b{number}.** {text}")
        plant.tree(f"CREATE DATABASE root.c{number}")
        old_client(f"SET TTL TO root.c{number} {text}")
        state = plant.state()
        holders = [state.tables.database(f"d{number}"), state.tables.get("plant", "m")]
        holders += [state.database_of(f"root.{name}{number}") for name in "ac"]
        assert [holder.ttl_ms for holder in holders] == [ttl_ms] * 4
        assert (f"root.b{number}.**", ttl_ms) in state.ttl_rules
    for text in ("5us", "'soon'", "''", "-1d", "1.5d", "99999999999999y"):
        assert plant.sql.code(f"ALTER TABLE m SET PROPERTIES TTL={text}") in (700, 701)
        assert plant.tree.code(f"SET TTL TO root.a0 {text}") in (700, 701)
        old_client.code(f"SET TTL TO root.a0 {text}")


# --- clocks -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True], ids=["step", "start"])
def test_clock_that_is_years_ahead_erases_and_freezes_nothing(plant: Plant, restarts: bool) -> None:
    plant.sql(DAILY.replace(" AS SELECT", " WITH (TTL=2y) AS SELECT"))
    plant.send_command(1, "erase-expired")
    assert refreshed(plant.sql, "v") == plant.days()
    plant.sql("FLUSH")
    advance_clocks(plant, YEARS_5)
    if restarts:
        plant.restart_all()
    plant.write_line(plant.now())
    plant.wait()
    assert (plant.count(), plant.count("v")) == (0, 0)
    (problem,) = plant.problems()
    assert "a clock that moved 1826 days ahead" in problem
    assert plant.pending() == {"clock": 2, "ttl": 0}
    advance_clocks(plant, -YEARS_5)
    assert plant.count() == 81
    assert refreshed(plant.sql, "v") == [*plant.days(), (plant.today, 1)]
    assert status(plant.sql)["frozen_before"] < plant.today - 29 * DAY
    plant.wait(2_000)
    assert plant.problems() == []


@pytest.mark.parametrize("by_command", [False, True])
def test_step_that_stays_erases_in_the_end(by_command: bool) -> None:
    with Plant(ttl_grace_ms=DAY if by_command else 30_000) as plant:
        advance_clocks(plant, YEARS_5)
        if by_command:
            plant.send_command(1, "erase-expired")
        else:
            plant.wait(32_000)
        plant.wait()
        assert plant.problems() == []
        assert plant.stored_count() == 0
        advance_clocks(plant, -YEARS_5)
        plant.write_line(plant.today)
        plant.sql(DAILY)
        assert refreshed(plant.sql, "v") == [(plant.today, 1)]


def test_return_from_a_step_back_is_not_a_step_forward(plant: Plant) -> None:
    advance_clocks(plant, -YEARS_5)
    plant.wait(30_000)
    advance_clocks(plant, YEARS_5)
    plant.wait(2_000)
    assert plant.state().grace.steps == []


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["BLOCKED", "DISCARD"])
def test_continuous_query_repeats_the_windows_that_ran_early(plant: Plant, policy: str) -> None:
    select = "SELECT count(kw) INTO root.out.a(n) FROM root.grid.a GROUP BY (10s)"
    plant.tree(f"CREATE CQ c TIMEOUT POLICY {policy} BEGIN {select} END")
    advance_clocks(plant, YEARS_5)
    plant.wait(1_500)
    advance_clocks(plant, -YEARS_5)
    time = plant.now() + 10_000
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES ({time}, 1)")
    plant.wait(25_000)
    assert plant.tree("SELECT n FROM root.out.a WHERE n > 0") == [(1,)]


def test_node_with_a_wrong_clock_gives_the_answers_of_the_cluster() -> None:
    with Plant(nodes=3) as plant:
        plant.sql(DAILY)
        wrong = plant.leader(0)
        sql = SqlSession(plant, wrong)
        plant.simulation.nodes[f"node{wrong}"].clock.jump(YEARS_5)
        for written in (1, 2):
            plant.write_line(plant.today + written, wrong)
            assert sql("SELECT count(*) FROM m") == [(80 + written,)]
            assert abs(sql("SELECT now()")[0][0] - plant.now()) < 1_000
            assert refreshed(sql, "v") == [*plant.days(), (plant.today, written)]
            plant.crash_and_restart(wrong, 100)
            plant.until_serving()
        plant.wait(3_000)  # until the other nodes have heard from it
        offsets = [row["clock_offset_ms"] for row in plant.send_command(wrong % 3 + 1, "checkup")["nodes"]]
        assert offsets[wrong - 1] == pytest.approx(YEARS_5, abs=1_000)
        assert plant.state().grace.steps == []
        for queried in plant.numbers:
            found = findings(plant.send_command(queried, "checkup"), plant.send_command(queried, "groups"))
            assert [item.node.partition(":")[0] for item in found if "clock differs" in item.what] == [f"node{wrong}"]

        for number in plant.numbers:
            plant.crash(number)
        plant.restart(wrong)
        plant.until(lambda: wrong in plant.nodes and plant.nodes[wrong].built)
        with pytest.raises(CallerError, match="check its clock") as failure:
            sql("SELECT now()")
        assert failure.value.code is Status.CONSISTENCY_FAILURE


# --- materialized views -----------------------------------------------------------------------------------------------


@pytest.fixture
def any_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow TTLs that are shorter than a view's windows, as a node of the previous release does."""
    for check in "check_source_ttls", "check_own_ttl":
        monkeypatch.setattr(source_changes, check, lambda *_: None)


@pytest.mark.parametrize(("free_share", "late_rows"), [(0.75, 1), (0.1, 0)], ids=["reserve", "no reserve"])
@pytest.mark.usefixtures("any_ttl")
def test_view_does_not_block_a_ttl_on_a_full_disk(plant: Plant, free_share: float, late_rows: int) -> None:
    plant.sql(DAILY)
    plant.sql("REFRESH MATERIALIZED VIEW v")
    plant.write_line(plant.times[0] + 1)
    plant.nodes[1].settings.disk_free_min_bytes = int(plant.disk(1).free_bytes("/data") / free_share)
    with pytest.raises(CallerError, match="inserts are refused"):
        plant.write_line(plant.now())
    began_ms = plant.now()
    response = plant.response(plant.sql, "ALTER TABLE m SET PROPERTIES TTL=1h")
    assert plant.now() - began_ms < 3_000
    assert ("too full to refresh 'plant.v'" in response) is not bool(late_rows)
    plant.send_command(1, "erase-expired")
    plant.wait(40_000)
    assert plant.sql("SELECT * FROM v ORDER BY time") == [(plant.times[0], 4 + late_rows), *plant.days(19)]
    assert plant.stored_count() == 0


def test_frozen_rows_survive_the_deletion_and_restore_of_a_tree_database(plant: Plant) -> None:
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES {plant.values()}")
    plant.sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    plant.sql(DAILY.replace("FROM m", "FROM grid"))
    plant.tree("SET TTL TO root.grid 10d")
    assert not run_job(plant, "backup", repository="/backup")["failure"]
    frozen_before = status(plant.sql)["frozen_before"]
    plant.tree("DELETE DATABASE root.grid")
    assert refreshed(plant.sql, "v") == plant.days()[:11]
    assert status(plant.sql)["frozen_before"] >= frozen_before
    assert not run_job(plant, "restore", repository="/backup", database="root.grid")["failure"]
    assert refreshed(plant.sql, "v") == plant.days()


@pytest.mark.parametrize("drop", ["DROP TABLE other.m", "DROP DATABASE other"])
def test_frozen_rows_survive_a_source_that_is_dropped_and_created_again(plant: Plant, drop: str) -> None:
    create = DAILY.replace("FROM m", "FROM other.m")
    plant.sql("CREATE DATABASE other")
    plant.sql("CREATE TABLE other.m (kw DOUBLE)")
    plant.sql(f"INSERT INTO other.m VALUES {plant.values()}")
    plant.sql(create)
    plant.sql("ALTER TABLE other.m SET PROPERTIES TTL=10d")
    plant.sql(drop)
    plant.sql("CREATE DATABASE IF NOT EXISTS other")
    plant.sql("CREATE TABLE other.m (kw DOUBLE)")
    plant.sql(create)
    assert refreshed(plant.sql, "v") == plant.days()  # the TTL froze 11 days, and the replacement the others


@pytest.mark.slow
@pytest.mark.parametrize("is_raised_first", [False, True])
@pytest.mark.parametrize("source", ["m", "grid"])
def test_new_view_leaves_out_a_partly_erased_window(plant: Plant, source: str, is_raised_first: bool) -> None:
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES {plant.values()}")
    plant.sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    plant.sql("FLUSH")

    def set_ttl(ttl_ms: int) -> None:
        plant.sql(f"ALTER TABLE m SET PROPERTIES TTL={ttl_ms}")
        plant.tree(f"SET TTL TO root.grid.a {ttl_ms}")

    set_ttl(plant.now() - (plant.today - 7 * DAY + HOUR))
    plant.send_command(1, "erase-expired")
    plant.wait()
    if is_raised_first:
        set_ttl(90 * DAY)
    plant.sql(DAILY.replace("FROM m", f"FROM {source}"))
    set_ttl(90 * DAY)
    assert plant.count(source) == 27
    assert refreshed(plant.sql, "v") == plant.days(6)


@pytest.mark.parametrize("source", ["m", "grid"])
def test_new_view_leaves_out_a_partly_erased_window_of_a_restored_source(plant: Plant, source: str) -> None:
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES {plant.values()}")
    plant.sql("FLUSH")
    ttl_ms = plant.now() - (plant.today - 7 * DAY + HOUR)
    plant.sql(f"ALTER TABLE m SET PROPERTIES TTL={ttl_ms}")
    plant.tree(f"SET TTL TO root.grid.a {ttl_ms}")
    plant.send_command(1, "erase-expired")
    plant.wait()
    assert not run_job(plant, "backup", repository="/backup")["failure"]
    plant.sql("DROP TABLE m")
    for selection in ({"database": "plant"}, {"database": "root.grid", "new_database": "root.copy"}):
        assert not run_job(plant, "restore", repository="/backup", without_ttl=True, **selection)["failure"]
    plant.sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.copy.**")
    assert "leaves out the windows before" in plant.sql.response(DAILY.replace("FROM m", f"FROM {source}"))
    assert plant.count(source) == 27
    assert refreshed(plant.sql, "v") == plant.days(6)


@pytest.mark.parametrize("duration_ms", [10_000, 70_000])  # the source's rows expire in between
@pytest.mark.usefixtures("any_ttl")
def test_view_keeps_the_windows_that_freeze_while_its_own_ttl_is_mistyped(plant: Plant, duration_ms: int) -> None:
    plant.sql("CREATE TABLE brief (kw DOUBLE) WITH (TTL=40s)")
    plant.sql(DAILY.replace("1d", "1s").replace("FROM m", "FROM brief"))
    time = plant.now() // 1_000 * 1_000 - 5_000
    plant.sql(f"INSERT INTO brief VALUES ({time - 2_000}, 1), ({time - 1_000}, 1)")
    plant.sql("REFRESH MATERIALIZED VIEW v")
    plant.sql("ALTER MATERIALIZED VIEW v SET PROPERTIES TTL=365")
    plant.sql(f"INSERT INTO brief VALUES ({time - 999}, 1), ({time}, 1)")
    plant.sql(f"DELETE FROM brief WHERE time = {time - 2_000}")
    plant.wait(duration_ms)
    assert plant.count("v") == 0
    plant.sql("ALTER MATERIALIZED VIEW v SET PROPERTIES TTL=365d")
    assert refreshed(plant.sql, "v") == [(time - 1_000, 2), (time, 1)]
    assert status(plant.sql)["state"] == "CURRENT"


def test_return_from_a_step_back_reports_no_gap_in_erased_windows(plant: Plant) -> None:
    plant.sql(DAILY)
    plant.sql("REFRESH MATERIALIZED VIEW v")
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=10d")
    plant.send_command(1, "erase-expired")
    plant.wait()

    advance_clocks(plant, -YEARS_5)
    plant.wait(3_000)
    with pytest.raises(CallerError, match="STUCK"):
        plant.sql("REFRESH MATERIALIZED VIEW v")
    advance_clocks(plant, YEARS_5)
    plant.wait(3_000)
    plant.sql("REFRESH MATERIALIZED VIEW v")
    assert plant.state().tables.get("plant", "v").derivation.missed == ()


def test_gap_whose_rows_are_only_hidden_asks_for_a_correction_of_the_clock(plant: Plant) -> None:
    plant.sql(DAILY)
    plant.sql("REFRESH MATERIALIZED VIEW v")
    plant.write_line(plant.today)
    advance_clocks(plant, YEARS_5)
    assert "only hidden so far, so correct the clock" in plant.sql.response("REFRESH MATERIALIZED VIEW v")


def test_new_view_covers_a_backfill_if_nothing_was_erased(plant: Plant) -> None:
    plant.sql(DAILY)
    plant.sql("ALTER TABLE m SET PROPERTIES TTL=1y")
    plant.write_line(plant.today - 100 * DAY)
    assert refreshed(plant.sql, "v") == [(plant.today - 100 * DAY, 1), *plant.days()]


@pytest.mark.parametrize("mistake", ["ttl", "clock"])
@pytest.mark.usefixtures("any_ttl")
def test_view_catches_up_with_a_device_that_a_mistake_has_hidden(plant: Plant, mistake: str) -> None:
    plant.tree("SET TTL TO root.grid.a 30d")
    plant.sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    plant.tree(f"INSERT INTO root.grid.b (time, kw) VALUES ({plant.today}, 1.0)")
    plant.sql("CREATE MATERIALIZED VIEW v AS SELECT date_bin(1d, time), meter, count(*) n FROM grid GROUP BY ALL")
    plant.tree(f"SET TTL TO root.grid.a {30 if mistake == 'ttl' else '30d'}")
    advance_clocks(plant, YEARS_5 if mistake == "clock" else 0)
    plant.wait(2_000)
    plant.tree(f"INSERT INTO root.grid.a (time, kw) VALUES ({plant.now()}, 1.0)")
    assert refreshed(plant.sql, "v") == [(plant.today, "b", 1)]
    plant.tree("SET TTL TO root.grid.a 30d")
    advance_clocks(plant, -YEARS_5 if mistake == "clock" else 0)
    plant.wait(2_000)
    assert refreshed(plant.sql, "v") == [(plant.today, "a", 1), (plant.today, "b", 1)]


def test_view_catches_up_with_a_device_that_was_hidden_during_its_first_fill(plant: Plant) -> None:
    day = plant.today - 5 * DAY
    for meter in "ab":
        plant.tree(f"INSERT INTO root.grid.{meter} (time, kw) VALUES ({day}, 1.0)")
    plant.tree("SET TTL TO root.grid.a 2d")
    plant.sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    plant.sql("CREATE MATERIALIZED VIEW v AS SELECT date_bin(1d, time), meter, count(*) n FROM grid GROUP BY ALL")
    assert refreshed(plant.sql, "v") == [(day, "b", 1)]
    plant.tree("SET TTL TO root.grid.a 30d")
    plant.wait(2_000)
    assert refreshed(plant.sql, "v") == [(day, "a", 1), (day, "b", 1)]


def test_a_restarted_node_does_not_follow_a_clock_that_its_only_peer_knows_to_be_wrong() -> None:
    with Trial(1, nodes=2, replication=2) as trial:
        trial.nodes[1].context.clock.machine.jump(YEARS_5)
        trial.crash(2)
        trial.restart(2)
        trial.until_serving()
        true_ms = trial.nodes[2].context.clock.machine.wall_ms()
        assert all(abs(node.context.clock.wall_ms() - true_ms) < 2_000 for node in trial.built())
