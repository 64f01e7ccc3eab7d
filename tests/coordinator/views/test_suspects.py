"""The windows that release 0.6.0 may have miscomputed are computed again, or reported."""

from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.jobs import scheduler
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.views import creation, jobs, suspects
from iotdb_cluster.coordinator.views.suspects import needs_assessment
from iotdb_cluster.table_sql.views.long_lists import depended_on_row_order
from iotdb_cluster.tables.catalog import Derivation
from tests.coordinator.views.support import CREATE_HOURLY, DAY, WEEK, create_meters, insert, refreshed
from tests.support.doctor import findings
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

LIST = "IN (1, 2, 3, 4, 5)"
FORMULA = f"CASE WHEN max(kw) {LIST} THEN 0 ELSE avg(kw) END"
QUERY = "SELECT date_bin(1d, time) AS time, meter, {} AS kw FROM {} GROUP BY 1, 2"
RIGHT = [10, 0, 30]
WRONG = 99


@pytest.mark.parametrize(
    ("value", "source", "expected"),
    [
        (FORMULA, "m", True),
        (f"max(kw) NOT {LIST}", "m", True),
        ("count(*) = ANY ('{1,2,3,4,5}')", "m", True),
        ("increase(kw)", f"m WHERE code {LIST}", True),
        (f"sum(counter_diff(kw)) FILTER (WHERE code {LIST})", "m", True),
        ("max(kw) IN (1, 2, 3, 4)", "m", False),
        ("round(avg(kw), 1)", f"m WHERE code {LIST}", False),
        (f"sum(CASE WHEN code {LIST} THEN kw END) + count(*) FILTER (WHERE code {LIST})", "m", False),
        ("increase(kw)", "m", False),
    ],
)
def test_only_long_lists_make_a_query_suspect(value: str, source: str, expected: bool) -> None:
    assert depended_on_row_order(QUERY.format(value, source)) is expected


@pytest.fixture
def old(monkeypatch: pytest.MonkeyPatch) -> Iterator[Trial]:
    """Provide a cluster at the level of 0.6.0, with wrong values in `daily` and `copy`. A restart upgrades it."""
    with patch("iotdb_cluster.cluster.membership.registration.LEVEL", 8):
        trial = Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK)
    # That release refreshes its views at this level, and assesses none.
    monkeypatch.setattr(scheduler, "needs_full_restart", lambda _: False)
    for module in jobs, suspects:
        monkeypatch.setattr(module, "needs_assessment", lambda view: trial.state().level > 8 and needs_assessment(view))
    execute = TableQueries.execute_in_range

    def miscompute(queries, call, *arguments, **options):
        text = call.text.replace(FORMULA, f"0 * avg(kw) + {WRONG}")
        return execute(queries, replace(call, text=text), *arguments, **options)

    def unassessed(*fields, **named_fields):
        del named_fields["suspect"]
        return Derivation(*fields, **named_fields)

    with trial:
        sql = create_meters(trial)
        insert(sql, [(0, "a", 10), (DAY, "a", 3), (2 * DAY, "a", 30)])
        with (
            patch.object(TableQueries, "execute_in_range", miscompute),
            patch.object(creation, "Derivation", unassessed),
        ):
            sql(CREATE_HOURLY)
            sql(f"CREATE MATERIALIZED VIEW daily AS {QUERY.format(FORMULA, 'meters')}")
            sql(f"CREATE MATERIALIZED VIEW copy AS {QUERY.format('sum(kw)', 'daily')}")
            assert values(trial, "copy") == [WRONG] * 3
        sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {DAY}")
        assert b"suspect" not in trial.state().dump()
        yield trial


def values(trial: Trial, view: str) -> list[float]:
    return [kw for _, _, kw in refreshed(SqlSession(trial), view)]


def named_by_doctor(trial: Trial) -> list[str]:
    trial.simulation.run_until(50_000)
    texts = [item.what for item in findings(trial.send_command(1, "checkup"), {"groups": []}) if "0.6.0" in item.what]
    return [name for name in ("hourly", "daily", "copy", "newer") if f"plant.{name}" in str(texts)]


def test_unfrozen_windows_are_corrected_by_the_upgrade(old: Trial) -> None:
    assert values(old, "daily") == [WRONG] * 3
    old.restart_all()
    assert values(old, "daily") == values(old, "copy") == RIGHT
    sql = SqlSession(old)
    sql(f"CREATE MATERIALIZED VIEW newer AS {QUERY.format(FORMULA, 'meters')}")
    for name in "daily", "newer":
        sql(f"ALTER MATERIALIZED VIEW {name} FREEZE BEFORE {DAY}")
    assert named_by_doctor(old) == []
    assert [view.derivation.suspect for view in old.state().tables.derived_tables()] == [()] * 4


@pytest.mark.parametrize(
    ("remedy", "expected"),
    [
        ("REFRESH MATERIALIZED VIEW daily WHERE time >= 0", RIGHT),
        ("ALTER MATERIALIZED VIEW daily ACCEPT GAPS", [WRONG, 0, 30]),
        (f"DELETE FROM daily WHERE time < {DAY}", [0, 30]),
    ],
)
def test_frozen_windows_are_reported_until_a_user_acts(old: Trial, remedy: str, expected: list[float]) -> None:
    SqlSession(old)(f"ALTER MATERIALIZED VIEW daily FREEZE BEFORE {DAY}")
    for _ in range(2):
        old.restart_all()
        assert values(old, "daily") == [WRONG, 0, 30]
        assert named_by_doctor(old) == ["daily"]
    assert "1970-01-01T00:00:00Z to 1970-01-02T00:00:00Z" in str(SqlSession(old)("SHOW MATERIALIZED VIEWS"))
    SqlSession(old)(remedy)
    assert values(old, "copy") == expected
    assert named_by_doctor(old) == []


def test_a_recomputation_without_source_rows_clears_nothing(old: Trial) -> None:
    SqlSession(old)(f"ALTER MATERIALIZED VIEW daily FREEZE BEFORE {DAY}")
    SqlSession(old)(f"DELETE FROM meters WHERE time < {DAY}")
    old.restart_all()
    SqlSession(old)("REFRESH MATERIALIZED VIEW daily WHERE time >= 0")
    assert named_by_doctor(old) == ["daily"]


def test_a_view_without_a_source_is_reported(old: Trial) -> None:
    SqlSession(old)("DROP TABLE meters")
    old.restart_all()
    assert named_by_doctor(old) == ["daily"]


def test_a_restored_view_of_an_affected_view_is_reported(old: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    SqlSession(old)(f"ALTER MATERIALIZED VIEW copy FREEZE BEFORE {DAY}")
    assert not run_job(old, "backup")["failure"]
    monkeypatch.undo()
    with target_with(dict(files_below(old.disk(1), "/backup"))) as target:
        assert not run_job(target, "restore")["failure"]
        assert (values(target, "daily"), values(target, "copy")) == (RIGHT, [WRONG, 0, 30])
        assert named_by_doctor(target) == ["copy"]


def test_views_wait_for_the_level_to_rise_and_are_then_corrected(old: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    with patch.multiple(jobs, PAUSE_MS_MIN=45_000):
        old.simulation.run_until(60_000)
        assert SqlSession(old)("SELECT kw FROM daily") == [(WRONG,)] * 3
        old.restart_all()
        old.simulation.run_until(3_000)
        assert SqlSession(old)("SELECT kw FROM daily ORDER BY time") == [(kw,) for kw in RIGHT]
