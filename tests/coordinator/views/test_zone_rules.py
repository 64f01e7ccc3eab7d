"""Nodes with different time zone rules, and views whose windows were computed under other rules."""

from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.common.zone_rules import load_all_rules, region, rules_of
from iotdb_cluster.table_sql.execute.engine import EngineConnection
from tests.coordinator.views.support import DAY, HOUR, create_meters, insert, metric, refreshed
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.time_zones import bucket_starts, updated_package

BERLIN = "Europe/Berlin"
CHANGE = int(datetime.fromisoformat("2025-10-26T01:00Z").timestamp()) * 1_000
LOCAL_HOUR = f"extract(hour FROM time AT TIME ZONE '{BERLIN}')"


def counts(zone: str, times: list[int], width_minutes: int) -> list[tuple[int, int]]:
    starts = bucket_starts(region(zone), [time // 1_000 for time in times], width_minutes)
    return sorted(Counter(start * 1_000 for start in starts).items())


def create_view(sql: SqlSession, width_minutes: int) -> None:
    key = f"time_bucket({width_minutes}m, time, '{BERLIN}')"
    sql(f"CREATE MATERIALIZED VIEW counts AS SELECT {key} AS start, count(*) AS n FROM meters GROUP BY 1")


@pytest.mark.parametrize("width_minutes", [15, 45, 120])
def test_views_follow_late_rows_in_the_repeated_hour(sql: SqlSession, width_minutes: int) -> None:
    create_view(sql, width_minutes)
    times: list[int] = []
    for added in (range(CHANGE - 3 * HOUR, CHANGE + 3 * HOUR, HOUR // 6), [CHANGE - 1], [CHANGE + 1]):
        insert(sql, [(time, "a", 1) for time in added])
        times += added
        assert refreshed(sql, "counts") == counts(BERLIN, times, width_minutes)


@pytest.mark.parametrize("other", ["Europe/London", "Europe/Athens"])
def test_a_view_is_recomputed_if_its_zone_gets_other_rules(
    trial: Trial, sql: SqlSession, tmp_path: Path, other: str
) -> None:
    times = [*range(CHANGE - 2 * DAY, CHANGE + DAY, HOUR), CHANGE + 90 * DAY + 12 * HOUR]
    insert(sql, [(time, "a", 1) for time in times])
    create_view(sql, 1_440)
    assert refreshed(sql, "counts") == counts(BERLIN, times, 1_440)
    with updated_package("Asia/Tokyo", other, tmp_path / "unrelated"):
        trial.restart_all()
        assert refreshed(SqlSession(trial), "counts") == counts(BERLIN, times, 1_440)
        assert metric(trial, "computed_rows_total") == 0
    with updated_package(BERLIN, other, tmp_path / "related"):
        trial.restart_all()
        assert refreshed(SqlSession(trial), "counts") == counts(other, times, 1_440)


def test_fragments_use_the_rules_of_their_coordinator(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    insert(sql, [(-400 * DAY + hour * HOUR, "a", hour) for hour in range(24)])
    sent = {BERLIN: rules_of("Asia/Tokyo")}
    monkeypatch.setattr("iotdb_cluster.table_sql.generate.fragments.rules_of", sent.get)
    # A plain sum would need no fragment, because the coordinator lists its windows.
    assert sql(f"SELECT sum(kw * kw) AS in_tokyo FROM meters WHERE {LOCAL_HOUR} = 12") == [(9,)]


def test_fragments_convert_times(monkeypatch: pytest.MonkeyPatch) -> None:
    fragments: list[str] = []
    start = EngineConnection.start

    def record(connection: EngineConnection, text: str, inputs: dict[str, Any], profile: Any) -> None:
        if "scanned" in inputs:
            fragments.append(text)
        start(connection, text, inputs, profile)

    monkeypatch.setattr(EngineConnection, "start", record)
    with Trial(1, nodes=1, replication=1) as trial:
        sql = create_meters(trial)
        sql.session.zone = BERLIN
        times = [CHANGE + hour * HOUR for hour in range(-30, 30)]
        insert(sql, [(time, "a", 1) for time in times])
        days = counts(BERLIN, times, 1_440)
        for total in ("count(*)", "sum(kw * kw)", "count(DISTINCT time)"):
            assert sql(f"SELECT date_trunc('day', time), {total} FROM meters GROUP BY 1 ORDER BY 1") == days
        assert "local window" in str(sql("EXPLAIN SELECT date_trunc('day', time), count(*) FROM meters GROUP BY 1"))
        assert sql(f"SELECT count(*) FROM meters WHERE {LOCAL_HOUR} = 2") == [(4,)]
        lagged = "SELECT extract(hour FROM time) = extract(hour FROM lag(time) OVER (PARTITION BY meter ORDER BY time))"
        assert sql(f"SELECT count(*) FROM ({lagged} AS is_repeated FROM meters) WHERE is_repeated") == [(1,)]
        assert sql("SELECT kw FROM meters ORDER BY extract(hour FROM time), kw LIMIT 1") == [(1,)]
        sql(f"UPDATE meters SET kw = extract(hour FROM time) WHERE {LOCAL_HOUR} = 3")
        sql(f"DELETE FROM meters WHERE {LOCAL_HOUR} <> 3")
        assert sql("SELECT kw FROM meters") == [(3,)] * 3
    assert any("convert_time" in text for text in fragments)


def test_doctor_names_the_nodes_whose_rules_differ() -> None:
    with Trial(1) as trial:
        checkup = trial.send_command(1, "checkup")

    def problems() -> list[tuple[bool, str]]:
        return [(item.wrong, item.what) for item in findings(checkup, {"groups": []}) if "zone rules" in item.what]

    first, second, third = checkup["nodes"]
    assert {row["report"]["zone_rules"] for row in checkup["nodes"]} == {load_all_rules()}
    third["report"]["zone_rules"] = ""  # as decoded from 0.5.0
    assert problems() == []
    second["report"]["zone_rules"] = "2025b (0)"
    ((is_wrong, description),) = problems()
    assert is_wrong
    assert description.endswith(f": {load_all_rules()} on {first['node']}; 2025b (0) on {second['node']}")
