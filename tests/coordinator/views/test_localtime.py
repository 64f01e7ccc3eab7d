"""The zone `localtime`, which stands for the region of the machine that receives a statement."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from iotdb_cluster.common import zone_rules
from iotdb_cluster.common.postgres.zones import all_regions, parse_zone, session_zone
from iotdb_cluster.common.zone_rules import local_region_name, region, rules_of
from iotdb_cluster.rpc.zones import canonical_zone, zone_info
from tests.coordinator.views.support import DAY, HOUR, insert, refreshed
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

TOKYO = "Asia/Tokyo"
SetZone = Callable[[str, bytes], None]


@pytest.fixture
def set_zone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SetZone]:
    """A function that gives the machine a zone file with a name and contents."""

    def install(name: str, rules: bytes) -> None:
        file = tmp_path / "zoneinfo" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(rules)
        monkeypatch.setattr(zone_rules, "LOCALTIME_FILE", file)
        local_region_name.cache_clear()

    yield install
    local_region_name.cache_clear()


@pytest.mark.parametrize("name", [TOKYO, "Etc/UTC", "copy"])
def test_every_parser_finds_the_region_by_the_contents_of_the_file(set_zone: SetZone, name: str) -> None:
    set_zone(name, rules_of(TOKYO))
    assert canonical_zone("localtime") == TOKYO
    assert session_zone("LocalTime") == ("localtime", region(TOKYO))
    assert zone_info("localtime") is parse_zone("LOCALTIME") is all_regions()["localtime"] is region(TOKYO)


def test_an_unreadable_file_means_utc(set_zone: SetZone) -> None:
    set_zone(TOKYO, b"")
    assert canonical_zone("localtime") == "UTC"


def test_a_view_keeps_its_region_on_a_machine_with_another(set_zone: SetZone, sql: SqlSession) -> None:
    set_zone(TOKYO, rules_of(TOKYO))
    insert(sql, [(DAY, "a", 1)])
    assert sql("SELECT extract(hour FROM time AT TIME ZONE 'localtime') FROM meters") == [(9,)]
    query = "SELECT date_trunc('day', time) AS start, count(*) AS n FROM meters GROUP BY 1"
    sql(f"CREATE MATERIALIZED VIEW counts WITH (time_zone='localtime') AS {query}")
    set_zone("UTC", rules_of("UTC"))
    insert(sql, [(DAY - HOUR, "a", 1)])
    assert refreshed(sql, "counts") == [(DAY - 9 * HOUR, 2)]


def test_doctor_names_nodes_with_different_regions(set_zone: SetZone) -> None:
    set_zone(TOKYO, rules_of(TOKYO))
    with Trial(1, nodes=2, replication=2) as trial:
        checkup = trial.send_command(1, "checkup")
    assert "localtime" not in str(list(findings(checkup, {"groups": []})))
    first, second = checkup["nodes"]
    second["report"]["local_zone"] = "UTC"
    assert f"{TOKYO} on {first['node']}; UTC on {second['node']}" in str(list(findings(checkup, {"groups": []})))
