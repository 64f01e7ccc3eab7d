"""`iotdb doctor` counts shards, and says when they take much memory or cannot be scrubbed in time."""

import json
import re
from functools import partial
from typing import Any

import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.cli.doctor import doctor as doctor_command
from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.maintenance.scrub_duration import charged_bytes, scrub_duration_findings
from iotdb_cluster.common.limits import GIB, KIB, MIB
from iotdb_cluster.meta import NodeAddress
from iotdb_cluster.operations import stored_shards
from iotdb_cluster.operations.stored_shards import shard_memory_findings
from tests.simulator.nodes import PARTITION_MS
from tests.support.silent_loss import doctor
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

TIB = 1_024 * GIB
SHARDS = 40

settings = partial(Settings, NodeAddress("node", 1, 2, 3), (), "")


def number_in(text: str, pattern: str) -> int:
    (number,) = re.findall(pattern, text)
    return int(number)


def fill(trial: Trial) -> None:
    sql = SqlSession(trial, tables=False)
    sql(f"INSERT INTO root.a.d (time, s) VALUES {', '.join(f'({n * PARTITION_MS}, 1)' for n in range(SHARDS))}")
    sql("FLUSH")


@pytest.mark.parametrize(("shards", "file_bytes"), [(0, 0), (657_000, 4 * TIB)])
def test_the_default_scrub_covers_four_tebibytes(shards: int, file_bytes: int) -> None:
    assert not list(scrub_duration_findings(shards, file_bytes, settings()))


def test_a_disabled_scrub_is_never_too_slow() -> None:
    assert not list(scrub_duration_findings(1, 100 * TIB, settings(scrub_interval_ms=0)))


@pytest.mark.parametrize(
    ("shards", "file_bytes", "interval_ms"), [(500, 6 * TIB, 604_800_000), (500_000, MIB, 3_600_000)]
)
def test_each_value_that_is_suggested_for_a_slow_scrub_is_enough(
    shards: int, file_bytes: int, interval_ms: int
) -> None:
    (finding,) = scrub_duration_findings(shards, file_bytes, settings(scrub_interval_ms=interval_ms))
    assert not finding.wrong
    rate = number_in(finding.do, r"scrub_throughput_mb_per_sec=(\d+)") * MIB
    faster = settings(scrub_interval_ms=interval_ms, scrub_bytes_per_s=rate)
    rarer = settings(scrub_interval_ms=number_in(finding.do, r"scrub_interval_ms=(\d+)"))
    assert not list(scrub_duration_findings(shards, file_bytes, faster))
    assert not list(scrub_duration_findings(shards, file_bytes, rarer))


@pytest.mark.parametrize(("shards", "limit_bytes"), [(60_000, GIB), (10_000_000, 0)])
def test_shards_that_fit_get_no_advice(shards: int, limit_bytes: int) -> None:
    assert not list(shard_memory_findings(shards, limit_bytes))


def test_the_memory_that_is_suggested_for_many_shards_is_enough() -> None:
    (finding,) = shard_memory_findings(219_000, GIB)
    assert not finding.wrong
    assert finding.what.startswith("its 219,000 shards take about 355.1 MiB of its 1.0 GiB")
    assert not list(shard_memory_findings(219_000, number_in(finding.do, r"(\d+) MiB") * MIB))


def test_the_estimate_is_close_to_the_duration_of_a_pass() -> None:
    rate = 256 * KIB
    with Trial(1, nodes=1, replication=1, scrub_interval_ms=0) as trial:
        fill(trial)
        report = trial.send_command(1, "checkup")["nodes"][0]["report"]
        trial.changes.update(scrub_interval_ms=2_000, scrub_bytes_per_s=rate)
        trial.restart_all()
        assert len(doctor(trial, f"a scrub of its {SHARDS} shards")) == 1
        scrubber = trial.nodes[1].maintenance.scrubber
        trial.poll(lambda: bool(scrubber.progress.completed_ms))
        pass_ms = scrubber.progress.completed_ms - scrubber.progress.began_ms
    estimate_ms = 1000 * charged_bytes(report["shards"], report["file_bytes"]) / rate
    assert estimate_ms <= pass_ms <= 1.25 * estimate_ms


def test_a_node_gives_advice_only_once_its_shards_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=1, replication=1, node_memory_bytes=GIB, scrub_interval_ms=604_800_000) as trial:
        fill(trial)
        assert not doctor(trial, "shards")
        monkeypatch.setattr(stored_shards, "IDLE_SHARD_BYTES", 10 * MIB)
        assert len(doctor(trial, f"its {SHARDS} shards take about 400.0 MiB")) == 1


def test_doctor_shows_the_sizes_of_the_nodes_that_report_them(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=2, replication=2) as trial:
        fill(trial)
        responses = {command: trial.send_command(1, command) for command in ("checkup", "groups")}
        stored_bytes = sum(size for path, size in trial.disk(1).files("/data") if path.endswith(".chunk"))
    current, previous = responses["checkup"]["nodes"]
    del previous["report"]["shards"], previous["report"]["file_bytes"]

    def respond(_host: str, _port: int, request: dict[str, Any], *_: object) -> dict[str, Any]:
        return responses[request["command"]]

    monkeypatch.setattr(admin_client, "send_admin_request", respond)
    summary = json.loads(CliRunner().invoke(doctor_command, ["--json"]).output)
    assert summary["stores"] == [{"node": current["node"], "shards": SHARDS, "file_bytes": stored_bytes}]
    text = CliRunner().invoke(doctor_command).output
    assert re.findall(r"^node (\S+): (\d+) shards, [\d.]+ KiB in files$", text, re.MULTILINE) == [
        (current["node"], "40")
    ]
