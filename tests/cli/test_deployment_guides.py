"""Replays the pages on deployment, operations and upgrades as written, with nodes that run as unprivileged users."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml

import iotdb_cluster
from tests.cli.test_installed_package import SOURCE
from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE, extract
from tests.support.guides import BLOCK, ROOT
from tests.support.machines import COMMAND_S_MAX, Machine, Subnet

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root"),
]

DEPLOYMENT = "".join((ROOT / f"docs/{name}.md").read_text() for name in ("deployment", "containers", "upgrading"))
POD_USER = "5556"
POD_SECRET = "5f" * 32
POD_PASSWORD = "harbor-2290"
SYSTEMCTL = """#!/bin/bash -e
unit() { sed -n "s/^$1=//p" /etc/systemd/system/iotdb.service; }
case "$*" in
  daemon-reload) ;;
  "start iotdb" | "enable --now iotdb")
    install -d -o "$(unit User)" -m "$(unit StateDirectoryMode)" "/var/lib/$(unit StateDirectory)"
    cd "$(unit WorkingDirectory)"
    setpriv --reuid "$(unit User)" --regid "$(unit Group)" --clear-groups env -i $(unit Environment) $(unit ExecStart) &
    echo $! > /var/iotdb.pid ;;
  "stop iotdb")
    kill "$(cat /var/iotdb.pid)"
    tail --pid "$(cat /var/iotdb.pid)" -f /dev/null ;;
  *) exit 1 ;;
esac
"""


def block_with(text: str) -> str:
    """Return the only code block of the deployment pages that contains a text."""
    (block,) = (block.partition("\n")[2] for block in DEPLOYMENT.split("```")[1::2] if text in block)
    return block


def operations_blocks() -> list[str]:
    """Return the commands of the operations guide, with a backup and an upgrade before it stops its cluster."""
    *routine, stop = BLOCK.findall((ROOT / "docs/operations.md").read_text())
    single = (ROOT / "docs/backup.md").read_text().partition("## A single backup")[2].partition("\n## ")[0]
    (upgrade,) = BLOCK.findall((ROOT / "docs/upgrading.md").read_text())
    return [*routine, *BLOCK.findall(single), upgrade, stop]


def replay(machine: Machine, block: str, source: Path) -> None:
    for line in block.splitlines():
        machine.run(f"cd {source}; {line}", online="pip install" in line)


def install(directory: Path, source: Path) -> Path:
    """Follow the guide's installation on a new machine, and return its files."""
    with closing(Machine(directory)) as machine:
        machine.run(f"echo {shlex.quote(SYSTEMCTL)} | install -D /dev/stdin /opt/stand-ins/systemctl")
        replay(machine, block_with("useradd"), source)
    return directory


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("source")
    for name in (*SOURCE, "requirements"):
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, directory / name)
    return directory


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory, source: Path) -> Path:
    return install(tmp_path_factory.mktemp("image"), source)


@pytest.fixture
def subnet(tmp_path: Path) -> Iterator[Subnet]:
    with Subnet(tmp_path) as machines:
        yield machines


def wait_for(machine: Machine, path: str, address: str = "127.0.0.1:18080") -> str:
    return machine.run(f"until curl -sf http://{address}{path}; do [ $SECONDS -lt 180 ]; sleep 0.5; done")


def write(machine: Machine, value: int, password: str = "root") -> None:
    machine.run(f"iotdb sql --password {password} -e 'INSERT INTO root.plant.d(time, s) VALUES ({value}, {value})'")


def assert_sum(machine: Machine, expected: int, password: str = "root") -> None:
    assert f"{expected}.0" in machine.run(f"iotdb sql --password {password} -e 'SELECT sum(s) FROM root.plant.d'")
    assert " NO " not in machine.run("iotdb nodetool migration --wait; iotdb nodetool digest")


def test_operations_guide_runs_as_the_service_user(subnet: Subnet, image: Path) -> None:
    machine = subnet.add(1, image)
    machine.run("install -d -o iotdb -m 700 /var/lib/iotdb")
    blocks = operations_blocks()
    output = "\n".join(machine.run(f"cd /var/lib/iotdb\n{block}", user="iotdb") for block in blocks)
    assert len(blocks) >= 10
    assert output.count("has joined and received its data") == 1
    assert "node 4 (" in output
    assert "is successfully removed" in output
    assert "content matches the backup: yes" in output
    assert " NO " not in output  # digests
    assert machine.run("find /var/lib/iotdb -name node.pid") == ""


def test_services_are_upgraded_added_and_replaced(subnet: Subnet, image: Path, source: Path, tmp_path: Path) -> None:
    creator = subnet.add(9, image)
    creator.run(block_with("iotdb secret -c"))
    creator.run(f"cp -a /etc/iotdb/cluster.secret {tmp_path}")

    def set_optional(machine: Machine, value: str) -> None:
        machine.run(f"sed -i '/^internal_security_optional=/s/=.*/={value}/' /etc/iotdb/iotdb-cluster.properties")

    def configure(host: int, installation: Path) -> Machine:
        machine = subnet.add(host, installation)
        machine.run(f"install -o iotdb -m 600 {tmp_path}/cluster.secret /etc/iotdb")  # the previous release ignores it
        for line in block_with("cluster_rpc_ip=").replace("ip=10.0.0.1", f"ip=10.0.0.{host}").splitlines():
            key = line.partition("=")[0]
            machine.run(f"sed -i -e '$a {line}' -e '/^{key}=/d' /etc/iotdb/iotdb-cluster.properties")
        return machine

    def join(host: int, options: str) -> Machine:
        machine = configure(host, image)
        command = machine.start(f"cd {source}\n{block_with('runuser').strip()} {options}")
        wait_for(machine, "/health")
        machine.run("kill -INT $(cat /var/lib/iotdb/node.pid)")
        assert command.wait(COMMAND_S_MAX) == 0, machine.output(command)
        machine.run(block_with("systemctl enable"))
        wait_for(machine, "/caught-up")
        return machine

    previous_image = install(tmp_path / "previous", extract(PREVIOUS_RELEASE, tmp_path))
    machines = [configure(host, previous_image) for host in (1, 2, 3)]
    for machine in machines:
        machine.run(block_with("systemctl enable"))
    for machine in machines:
        wait_for(machine, "/ready")

    for value, machine in zip((1, 10, 100), machines, strict=True):
        write(machine, value)
        set_optional(machine, "true")
        replay(machine, block_with("systemctl stop"), source)
        assert iotdb_cluster.__version__ in wait_for(machine, "/health")
    for machine in machines:
        set_optional(machine, "false")
    machines[0].run("iotdb sql -e 'LOAD CONFIGURATION'")

    write(join(4, ""), 1_000)
    machines[2].close()
    successor = join(3, "--replace 3")
    assert_sum(successor, 1_111)
    assert successor.run("find /var/lib/iotdb ! -user iotdb; find /etc/iotdb -mindepth 1 -type d") == ""


def test_pods_are_added_replaced_and_restarted(subnet: Subnet, image: Path) -> None:
    manifest = {document["kind"]: document for document in yaml.safe_load_all(block_with("kind: StatefulSet"))}
    (container,) = manifest["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    variables = manifest["ConfigMap"]["data"]
    pods: dict[int, Machine] = {}
    processes: dict[int, subprocess.Popen[bytes]] = {}

    def create(ordinal: int) -> None:
        pods[ordinal] = subnet.add(ordinal + 1, image)
        pods[ordinal].run(f"""
            for i in 0 1 2 3; do echo 10.0.0.$((i + 1)) iotdb-$i.iotdb; done >> /etc/hosts
            install -d -g {POD_USER} -m 2775 /var/lib/iotdb  # as fsGroup leaves a volume
            rm /etc/iotdb/*
            install -m 644 {ROOT}/deploy/container.properties /etc/iotdb/iotdb-cluster.properties
            echo {POD_SECRET} | install -g {POD_USER} -m 440 /dev/stdin /etc/iotdb/cluster.secret
            echo {POD_PASSWORD} | install -g {POD_USER} -m 440 /dev/stdin /etc/iotdb/admin.password""")
        start(ordinal)

    def start(ordinal: int) -> None:
        environment = variables | {"POD": f"iotdb-{ordinal}"}
        words = [re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], word) for word in container["args"]]
        processes[ordinal] = pods[ordinal].start(f"IOTDB_HOME=/var/lib/iotdb iotdb {shlex.join(words)}", user=POD_USER)

    def wait_until_ready(ordinal: int) -> None:
        for probe in (container["livenessProbe"]["httpGet"], container["readinessProbe"]["httpGet"]):
            wait_for(pods[ordinal], probe["path"], f"10.0.0.{ordinal + 1}:{probe['port']}")

    def apply_patch(block: str) -> None:
        variables.update(yaml.safe_load(shlex.split(block.splitlines()[0])[-1])["data"])

    for ordinal in range(3):
        create(ordinal)
    for ordinal in range(3):
        wait_until_ready(ordinal)
    write(pods[0], 1, POD_PASSWORD)

    apply_patch(block_with("kubectl scale"))
    create(3)
    wait_until_ready(3)
    write(pods[3], 10, POD_PASSWORD)

    pods[2].close()
    create(2)
    assert processes[2].wait(COMMAND_S_MAX) == 3
    apply_patch(block_with("kubectl delete pod"))
    start(2)
    wait_until_ready(2)

    # A rolling restart, before START is set back. Each pod misses a write.
    for ordinal in (3, 2, 1, 0):
        pods[ordinal].run("kill $(cat /var/lib/iotdb/node.pid)")
        assert processes[ordinal].wait(COMMAND_S_MAX) == 0
        write(pods[(ordinal + 1) % 4], 100 * 10**ordinal, POD_PASSWORD)
        start(ordinal)
        wait_until_ready(ordinal)
    assert_sum(pods[2], 111_111, POD_PASSWORD)
