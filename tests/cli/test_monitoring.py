"""Tests metrics, the dashboard and alerts that use them, JSON logs, `iotdb top` and `iotdb doctor`."""

from __future__ import annotations

import json
import os
import pty
import re
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import promql_parser as promql
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.support.commands import run_iotdb, settled_status
from tests.support.processes import Processes

ROOT = Path(__file__).parents[2]
PROMETHEUS_METRICS = {"up": {"job", "instance"}}
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("cluster", [{"nodes": 2}], indirect=True, scope="module"),
]
TARGET_LABELS = {"job", "instance"}  # labels that Prometheus adds to every scraped metric


@pytest.fixture(scope="module", autouse=True)
def logged_as_json() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("IOTDB_LOG_FORMAT", "json")
        yield


@pytest.fixture(scope="module")
def families(cluster: Processes) -> list[Any]:
    """Scrape the metric families of a node after one write and one query."""
    call(cluster, "nonQuery", "INSERT INTO root.a.d(time, x) VALUES (1, 2)")
    call(cluster, "query", "SELECT x FROM root.a.d")
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(1).web_port}/metrics", timeout=20) as response:
        return list(text_string_to_metric_families(response.read().decode()))


@pytest.fixture(scope="module")
def metrics(families: list[Any]) -> dict[str, set[str]]:
    """Return the label names of each metric."""
    labels_by_metric: dict[str, set[str]] = {family.name: set() for family in families if family.type == "gauge"}
    labels_by_metric |= {f"{family.name}_total": set() for family in families if family.type == "counter"}
    for sample in (sample for family in families for sample in family.samples):
        labels_by_metric.setdefault(sample.name, set()).update(sample.labels)
    return labels_by_metric


def call(cluster: Processes, endpoint: str, sql: str) -> None:
    request = urllib.request.Request(
        f"http://127.0.0.1:{cluster.member(1).web_port}/rest/v2/{endpoint}",
        json.dumps({"sql": sql}).encode(),
        {"Content-Type": "application/json", "Authorization": "Basic cm9vdDpyb290"},
    )
    with urllib.request.urlopen(request, timeout=30) as response:
        assert "code" not in (body := json.load(response)) or body["code"] == 200, body


def check_expression(text: str, metrics: dict[str, set[str]]) -> None:
    """Assert that a PromQL expression parses and uses only existing metrics and labels."""
    selectors: list[Any] = []

    def visit(part: Any) -> None:
        if isinstance(part, promql.VectorSelector):
            selectors.append(part)

    promql.walk(promql.parse(text), visit)
    assert selectors, text
    for item in selectors:
        labels = (metrics | PROMETHEUS_METRICS).get(item.name)
        assert labels is not None, f"no node reports {item.name}: {text}"
        unknown = {matcher.name for matcher in item.matchers.matchers} - labels - TARGET_LABELS
        assert not unknown, f"{item.name} has no labels {unknown}: {text}"


def test_alert_rules_use_existing_metrics(metrics: dict[str, set[str]]) -> None:
    assert yaml.safe_load((ROOT / "deploy/prometheus.yml").read_text())["rule_files"] == ["alerts.yml"]
    (group,) = yaml.safe_load((ROOT / "deploy/alerts.yml").read_text())["groups"]
    manual = (ROOT / "docs/metrics.md").read_text()
    for rule in group["rules"]:
        assert rule.keys() == {"alert", "expr", "for", "labels", "annotations"}
        assert rule["annotations"].keys() == {"summary", "description"}
        assert rule["alert"] in manual
        check_expression(rule["expr"], metrics)


def test_dashboard_uses_existing_metrics(metrics: dict[str, set[str]]) -> None:
    board = json.loads((ROOT / "deploy/grafana-dashboard.json").read_text())
    expressions = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
    assert len(expressions) > 20
    for text in expressions:
        check_expression(text.replace("$__rate_interval", "1m"), metrics)


def test_the_manual_lists_all_metrics(families: list[Any]) -> None:
    reported = {
        f"{item.name}{'_total' * (item.type == 'counter')}" for item in families if item.name.startswith("iotdb_")
    }
    listed = re.findall(r"^\| `(iotdb_\w+)", (ROOT / "docs/metrics.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(reported)


def test_top_shows_nodes_as_json_and_in_terminal(cluster: Processes) -> None:
    port = str(cluster.member(1).nodetool_port)
    reported = json.loads(run_iotdb("top", "-p", port, "--json").stdout)
    assert [row["state"] for row in reported["nodes"]] == ["on", "on"]
    assert all(row["clients"] >= row["connections"] for row in reported["nodes"])
    assert reported["leaderless"] == []
    pid, terminal = pty.fork()
    if not pid:
        os.environ.update(PYTHONPATH=str(ROOT), TERM="xterm", COLUMNS="130", LINES="30")
        os.execv(sys.executable, [sys.executable, "-m", "iotdb_cluster", "top", "-p", port, "--interval", "0.5"])
    shown, end = b"", time.monotonic() + 60
    for expected, key in ((b"now: node", b"s"), (b"now: points", b"q")):
        while expected not in shown:
            assert time.monotonic() < end, shown
            shown += os.read(terminal, 65_536)
        os.write(terminal, key)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert f"{cluster.member(2).client_port} on".encode() in shown


def test_json_logging_writes_separate_main_and_audit_logs(cluster: Processes, families: list[Any]) -> None:
    assert families  # this fixture has logged in
    logs = cluster.member(1).directory / "logs"
    everything, audit = (
        [json.loads(line) for line in (logs / name).read_text().splitlines()]
        for name in ("log_all.log", "log_audit.log")
    )
    assert any(line["message"].startswith("serves clients on port") for line in everything)
    assert {"login"} == {line["event"] for line in audit}
    assert not any(line["logger"] == "iotdb_cluster.audit" for line in everything)


def test_doctor_shows_links_and_sites(cluster: Processes) -> None:
    url = f"http://127.0.0.1:{cluster.member(2).web_port}"
    script = f"""CREATE DATABASE plant; CREATE TABLE plant.pumps (pump TAG, flow DOUBLE);
        CREATE USER north_gw 'gateway12'; CREATE SITE north USER north_gw INTO DATABASE fleet;
        CREATE LINK center FOR DATABASE plant TO '{url}'
          USER north_gw PASSWORD 'gateway12';
        VERIFY LINK center; ALTER LINK center PAUSE"""
    sql = ("sql", "-p", str(cluster.member(1).client_port), "--tables", "-e")
    assert "EQUAL" in run_iotdb(*sql, script).stdout
    report = run_iotdb("doctor", "-p", str(cluster.member(1).nodetool_port)).stdout
    assert run_iotdb(*sql, "DROP LINK center; DROP SITE north").returncode == 0
    assert re.search(r"^link center: PAUSED, complete until [-\d]+ [:\d]+ UTC, lag \d+ m?s$", report, re.MULTILINE)
    assert re.search(r"^site north: (CURRENT|CATCHING_UP), ", report, re.MULTILINE)
    assert "WRONG   the link 'center' is paused" in report


def test_doctor_passes_healthy_cluster_and_reports_dead_node(cluster: Processes) -> None:
    port = str(cluster.member(1).nodetool_port)
    assert "warning" not in settled_status(cluster).stdout
    healthy = run_iotdb("doctor", "-p", port, "--json")
    assert (healthy.returncode, json.loads(healthy.stdout)["ok"]) == (0, True), healthy.stdout
    assert {tuple(row) for row in json.loads(healthy.stdout)["scrubs"]} == {("node", "completed_ms")}
    assert [tuple(row) for row in json.loads(healthy.stdout)["stores"]] == [("node", "shards", "file_bytes")] * 2
    cluster.kill(2)
    degraded = run_iotdb("doctor", "-p", port)
    assert degraded.returncode == 2, degraded.stdout
    assert re.search(r"last complete scrub: (none yet|[-\d]+ [:\d]+ UTC) on 127.0.0.1", degraded.stdout)
    assert re.search(rf"WRONG +127.0.0.1:\d+:\d+:{cluster.member(2).client_port} does not respond", degraded.stdout)
    unreachable = run_iotdb("doctor", "-p", str(cluster.member(2).nodetool_port))
    assert (unreachable.returncode, "no node responds" in unreachable.stderr) == (1, True)
