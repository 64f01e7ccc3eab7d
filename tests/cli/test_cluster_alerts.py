"""Outages of real nodes reach a webhook through the shipped rules, and resolve."""

import re
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.alert_pipeline import AlertPipeline
from tests.support.commands import run_iotdb
from tests.support.processes import ROOT, Processes
from tests.support.write_interfaces import Mqtt, Point, Reply, Target, until

PROGRAMS = ("prometheus-alertmanager", "prometheus")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs the Debian packages {PROGRAMS}"),
]

PAGE = (ROOT / "docs/monitoring.md").read_text()
FILES, ALERTMANAGER, PROMETHEUS = re.findall(r"```\n(iotdb files .*?)```", PAGE, re.DOTALL)[0].splitlines()


@contextmanager
def monitoring(cluster: Processes, directory: Path) -> Iterator[AlertPipeline]:
    members = cluster.members
    ports = {str(18_080 + index): members[index % len(members)].web_port for index in range(3)}
    with AlertPipeline(directory, ports) as pipeline:
        pipeline.write_files(FILES)
        rules = directory / "alerts.yml"
        rules.write_text(rules.read_text().replace("[5m]", "[15s]"))
        with pipeline.running(ALERTMANAGER), pipeline.running(f"{PROMETHEUS} --rules.alert.resend-delay=3s"):
            yield pipeline


def is_firing(pipeline: AlertPipeline, name: str) -> bool:
    return (name, "") in pipeline.firing()


def expect(pipeline: AlertPipeline, name: str, severity: str) -> None:
    assert until(lambda: is_firing(pipeline, name)), pipeline.firing()
    assert (name, severity) in {(item["labels"]["alertname"], item["labels"]["severity"]) for item in pipeline.received}


def expect_resolved(pipeline: AlertPipeline, *names: str) -> None:
    assert until(lambda: not any(is_firing(pipeline, name) for name in names)), pipeline.firing()


def test_a_lost_group_and_a_lost_cluster_are_critical(tmp_path: Path) -> None:
    with Processes(tmp_path / "cluster", 3, replication=1) as cluster, monitoring(cluster, tmp_path) as pipeline:
        cluster.kill(3)
        expect(pipeline, "IotdbGroupWithoutQuorum", "critical")
        assert not is_firing(pipeline, "IotdbClusterDown")
        cluster.kill(1)
        cluster.kill(2)
        expect(pipeline, "IotdbClusterDown", "critical")
        cluster.loopback.start()
        expect_resolved(pipeline, "IotdbNodeDown", "IotdbClusterDown", "IotdbGroupWithoutQuorum")


def test_refused_writes_and_a_damaged_backup_raise_alerts(target: Target, tmp_path: Path) -> None:
    cluster = target.cluster
    repository = f"--repository={tmp_path}/repository"
    with monitoring(cluster, tmp_path) as pipeline, closing(Mqtt(target, [Point("root.a.d", 1, 1.5)])) as device:
        assert cluster.nodetool("backup", repository).returncode == 0
        damaged = min(tmp_path.glob("repository/objects/*/*"))
        content = damaged.read_bytes()
        damaged.write_bytes(b"damaged")
        assert cluster.nodetool("verify", repository).returncode != 0
        expect(pipeline, "IotdbBackupDamaged", "warning")
        damaged.write_bytes(content)
        assert cluster.nodetool("verify", repository).returncode == 0

        target.run("SET SYSTEM TO READONLY")
        expect(pipeline, "IotdbWritesSuspended", "warning")
        assert "is read-only" in run_iotdb("doctor", "-p", cluster.member(1).nodetool_port).stdout
        assert until(lambda: device.send() is Reply.SEND_AGAIN and is_firing(pipeline, "IotdbMqttWritesFail"))
        target.run("SET SYSTEM TO RUNNING")
        assert device.send() is Reply.STORED
        expect_resolved(pipeline, "IotdbBackupDamaged", "IotdbWritesSuspended", "IotdbMqttWritesFail")
