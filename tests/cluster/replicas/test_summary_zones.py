"""Each node summarizes the days of its own zone, which changes no result."""

from collections import Counter
from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.config.property_files import BadConfiguration, load
from iotdb_cluster.cluster.replicas import set_file_format
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.rpc.zones import zone_info
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

ZONES = {1: "Europe/Berlin", 2: "Asia/Kathmandu", 3: "America/St_Johns"}
START_MS = 1_743_033_600_000  # 2025-03-27; this week has the end of a month, and a change of clocks in Berlin


class ZonedTrial(Trial):
    def settings(self, number: int) -> Settings:
        return replace(super().settings(number), summary_time_zone=ZONES[number])


@pytest.mark.parametrize(("configured", "used"), [("", "Asia/Tokyo"), ("+0530", "+05:30"), ("UTC", "Z")])
def test_the_key_overrides_the_zone_of_the_machine(configured: str, used: str) -> None:
    store = SimpleNamespace()
    settings = load([], {"summary_time_zone": configured}, "/home").settings
    set_file_format(store, settings, SimpleNamespace(time_zone="Asia/Tokyo"))
    assert store.summary_zone == zone_info(used)


def test_an_unknown_zone_is_refused() -> None:
    with pytest.raises(BadConfiguration, match="summary_time_zone=Berlin: expected a region such as"):
        load([], {"summary_time_zone": "Berlin"}, "/home")


@pytest.mark.slow
def test_replicas_in_different_zones_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [
        (START_MS + 900_000 * tick, f"m{meter}", float(tick * meter % 97)) for meter in range(30) for tick in range(672)
    ]
    with ZonedTrial(1, partition_interval_ms=7 * DAY_MS, scrub_interval_ms=2_000, log_segment_bytes=1 << 20) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("m", [("meter", ClientType.STRING, TAG), ("kwh", ClientType.DOUBLE, FIELD)], rows)
        sql("FLUSH")
        (group,) = (number for number, machine in trial.machines(1).items() if machine.data.store.shards())

        for node, name in ZONES.items():
            zone = zone_info(name)
            for width, field in (("1d", "day"), ("1mo", "month")):
                sums = Counter[int]()
                for time_ms, _, kwh in rows:
                    sums[getattr(datetime.fromtimestamp(time_ms // 1_000, zone), field)] += kwh
                query = f"SELECT time_bucket({width}, time, '{name}'), sum(kwh) FROM m GROUP BY 1 ORDER BY 1"
                assert [total for _, total in sql(query)] == list(sums.values())
                with monkeypatch.context() as leader_reads:  # a small read may otherwise use the session's replica
                    set_fast_path(leader_reads, works=False)
                    assert [total for _, total in sql(f"{query} ")] == list(sums.values())
                    (sources,) = (line for (line,) in sql(f"EXPLAIN ANALYZE {query}") if "Read by" in line)
                assert ("rows" not in sources) == (node == trial.leader(group)), sources

        flushed_ms = trial.world.clock.wall_ms()
        scrubbers = [node.maintenance.scrubber for node in trial.built()]
        trial.poll(lambda: all(flushed_ms < item.progress.began_ms <= item.progress.completed_ms for item in scrubbers))
        assert not [finding for item in scrubbers for finding in item.findings()]
        trial.verify()  # compares the digests
