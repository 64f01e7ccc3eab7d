"""Follows docs/device-alerts.md with the real sql_exporter, Prometheus and Alertmanager."""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.alert_pipeline import AlertPipeline
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import ROOT

PROGRAMS = ("prometheus-sql-exporter", "prometheus-alertmanager", "prometheus")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs the Debian packages {PROGRAMS}"),
]

PAGE = (ROOT / "docs/device-alerts.md").read_text()
SETUP, FILES, COMMANDS, TRIAL = re.findall(r"```\w*\n(.*?)```", PAGE, re.DOTALL)
EXPORTER, ALERTMANAGER, PROMETHEUS = COMMANDS.splitlines()
FAILING = ("DeviceChecksFailing", "")


class Pipeline(AlertPipeline):
    """The alerts on the readings of one node."""

    def __init__(self, directory: Path, node: PostgresNode) -> None:
        super().__init__(directory, {"5432": node.port})
        self.node = node

    def insert(self, rows: str) -> None:
        self.node.execute(f"INSERT INTO cold.rooms VALUES {rows}")


@pytest.fixture
def pipeline(tmp_path: Path) -> Iterator[Pipeline]:
    with postgres_node(tmp_path / "node") as node, Pipeline(tmp_path, node) as pipeline:
        node.execute(*SETUP.splitlines(), TRIAL)
        pipeline.write_files(FILES)
        # An alert that fires before Prometheus has discovered Alertmanager would otherwise arrive a minute later.
        with pipeline.running(ALERTMANAGER), pipeline.running(f"{PROMETHEUS} --rules.alert.resend-delay=10s"):
            pipeline.expect(FAILING)  # the exporter has never run
            yield pipeline


def test_limit_and_silence_alerts_reach_the_webhook_and_resolve(pipeline: Pipeline) -> None:
    pipeline.insert(
        "(now(), 'north', 'good', -20), (now() + 2m, 'north', 'fast', -20), (now(), 'north', 'warm', -4),"
        "(now(), NULL, 'no_site', -4), (now(), 'east', 'nan', CAST('NaN' AS DOUBLE)),"
        "(now() - 900d, 'east', 'dead', -20), (now() - 1h, 'east', 'no_sensor', -20)"
    )
    pipeline.node.execute(
        "ALTER TABLE cold.rooms ADD COLUMN volts DOUBLE",
        "INSERT INTO cold.rooms(time, site, unit, volts) VALUES (now(), 'east', 'no_sensor', 3)",
    )
    for tags in ("'north', 'warm'", "'east', 'dead'", "'east', 'only_future'"):
        pipeline.insert(f"(2036-02-07T06:28:16, {tags}, -20, 3)")
    above = [("DeviceAboveLimit", unit) for unit in ("warm", "no_site", "nan")]
    silent = [("DeviceSilent", unit) for unit in ("trial", "dead", "no_sensor", "only_future")]
    ahead = [("DeviceClockAhead", unit) for unit in ("warm", "dead", "only_future")]
    with pipeline.running(EXPORTER):
        pipeline.expect(*above, *silent, *ahead)
        assert "north/warm: temp is -4" in [alert["annotations"]["summary"] for alert in pipeline.received]
        pipeline.node.execute("INSERT INTO cold.rooms SELECT DISTINCT now(), site, unit, -20.0, 3.0 FROM cold.rooms")
        pipeline.expect(*ahead)
        pipeline.node.execute("DELETE FROM cold.rooms WHERE time > now() + 5m")
        pipeline.expect()
    assert pipeline.ever("firing") - {FAILING} == {*above, *silent, *ahead}


def test_failures_raise_an_alert_and_resolve_no_other(pipeline: Pipeline) -> None:
    node = pipeline.node
    pipeline.insert("(now(), 'north', 'warm', -4)")
    alerts = [("DeviceSilent", "trial"), ("DeviceAboveLimit", "warm")]
    with pipeline.running(EXPORTER):
        pipeline.expect(*alerts)
        node.execute("REVOKE SELECT ON ANY FROM USER alerts")
        pipeline.expect(*alerts, FAILING)
        node.execute("GRANT SELECT ON ANY TO USER alerts")
        pipeline.expect(*alerts)
        (pid,) = node.cluster.pids
        os.kill(pid, signal.SIGSTOP)
        try:
            pipeline.expect(*alerts, FAILING)
        finally:
            node.cluster.kill(1)
        node.cluster.launch(1)
        node.cluster.wait()
        pipeline.expect(*alerts)
    pipeline.expect(*alerts, FAILING)
    node.execute("ALTER TABLE cold.rooms SET PROPERTIES ttl=1800000")
    node.cluster.kill(1)
    with pipeline.running(EXPORTER):  # as after a power cut, it starts before the database
        node.cluster.launch(1)
        node.cluster.wait()
        pipeline.expect(*alerts, ("DeviceMissing", "trial"))
    assert pipeline.ever("resolved") == {FAILING}


def test_unchanged_rules_keep_a_missing_device_for_a_day_and_report_a_longer_outage(tmp_path: Path) -> None:
    def series(unit: str, column: str, values: str) -> dict[str, str]:
        labels = f'job="devices", sql_job="rooms", unit="{unit}", col="{column}"'
        return {"series": f"sql_devices_rooms{{{labels}}}", "values": values}

    def firing(time: str, *names: str) -> dict:
        samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names]
        return {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": time, "exp_samples": samples}

    case = {
        "interval": "2m",
        "input_series": [
            series("dead", "checked_at", "0+120x30 stale"),  # leaves the result after an hour
            series("dead", "silent_seconds", "0+120x30 stale"),
            series("good", "checked_at", "0+120x780 stale"),  # the exporter stops after 26 hours
        ],
        "promql_expr_test": [
            firing("10m"),
            firing("14m", "DeviceSilent"),
            firing("24h50m", "DeviceSilent", "DeviceMissing"),
            firing("25h10m"),
            firing("26h6m", "DeviceChecksFailing"),
            firing("51h", "DeviceChecksFailing"),
        ],
    }
    suite = {"rule_files": [str(ROOT / "deploy/device-alerts.yml")], "evaluation_interval": "2m", "tests": [case]}
    (tmp_path / "suite.yml").write_text(yaml.safe_dump(suite))
    run = subprocess.run(["promtool", "test", "rules", tmp_path / "suite.yml"], capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
