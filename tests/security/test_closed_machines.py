"""Nodes on machines in private network namespaces, which are set up with the commands of the manual."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE, extract
from tests.security.remote_logins import ACCEPTED, PORTS
from tests.support.guides import ROOT
from tests.support.machines import Machine, Subnet
from tests.support.newest_client import newest_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root"),
]

HOME = "/var/lib/iotdb"  # each machine has its own, in place of a clone's directories
PROPERTIES = f"{HOME}/conf/iotdb-cluster.properties"
PASSWORD = "tide-8812"
WAIT_S_MAX = 120
OUTAGE_S_MAX = 15  # for a write during a rolling upgrade, on a busy machine
GUIDE = (ROOT / "docs/deployment.md").read_text().partition("## From a clone")[2].partition("\n## ")[0]
START, GROWTH = (block.strip().replace("'...'", PASSWORD) for block in GUIDE.split("```")[1::2])
ADD, REMOVE = GROWTH.splitlines()


class Host:
    """The machine 10.0.0.`number`, whose commands run in this clone."""

    def __init__(self, machine: Machine, number: int) -> None:
        self.machine = machine
        self.address = f"10.0.0.{number}"
        self.run(f"mkdir -p {HOME}/conf")

    def start(self, script: str) -> subprocess.Popen[bytes]:
        return self.machine.start(f"cd {ROOT}; export IOTDB_HOME={HOME} IOTDB_VENV={sys.prefix}\n{script}")

    def finish(self, process: subprocess.Popen[bytes], code: int = 0) -> str:
        assert process.wait(WAIT_S_MAX) == code, self.machine.output(process)
        return self.machine.output(process)

    def run(self, script: str, code: int = 0) -> str:
        return self.finish(self.start(script), code)

    def report(self, process: subprocess.Popen[bytes], code: int = 0) -> Any:
        return json.loads(self.finish(process, code).splitlines()[-1])

    def configure(self, *lines: str) -> None:
        self.run(f"printf '%s\\n' {' '.join(lines)} >> {PROPERTIES}")

    def wait_until_caught_up(self) -> None:
        self.run("until curl -sf http://127.0.0.1:18080/caught-up; do sleep 0.3; done")

    def stop(self, node: subprocess.Popen[bytes]) -> None:
        self.run("sbin/stop-node.sh")
        self.finish(node)

    def copy_secret(self, source: Host) -> None:
        path = f"{HOME}/conf/cluster.secret"
        self.run(f"umask 077; echo {source.run(f'cat {path}').strip()} > {path}")

    def files(self) -> str:
        return self.run(f"find {HOME} -printf '%p %s %T@\\n' | sort")

    def security_problems(self) -> list[str]:
        findings = self.report(self.start("sbin/iotdb doctor --json || true"))["findings"]
        return [each["what"] for each in findings if "security" in each["what"] or "password of" in each["what"]]

    def start_writer(self, *hosts: Host) -> subprocess.Popen[bytes]:
        addresses = " ".join(host.address for host in hosts)
        return self.start(f"{newest_python()} tests/security/remote_writer.py {HOME}/stop {PASSWORD} {addresses}")

    def end_writer(self, writer: subprocess.Popen[bytes]) -> Any:
        self.run(f"touch {HOME}/stop")
        return self.report(writer)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    with Subnet(tmp_path) as subnet:
        yield [Host(subnet.add(number), number) for number in range(1, 6)]


def test_a_single_node_needs_nothing_and_admits_no_other_machine(hosts: list[Host]) -> None:
    server, other, *_ = hosts
    server.configure(
        "cluster_rpc_ip=10.0.0.1 seed_nodes=10.0.0.1:9003 default_replica_num=1 processes=2 web_plain_passwords=true",
        "enable_influx_port=true enable_postgres_port=true enable_mqtt_service=true",
        *(f"{key}=0.0.0.0" for key in ("web_address", "influx_host", "postgres_host", "mqtt_host")),
    )
    node = server.start("sbin/start-node.sh")
    server.wait_until_caught_up()

    def logins(client: Host, address: str, password: str) -> dict[str, str]:
        return dict(
            client.report(client.start(f"{sys.executable} -m tests.security.remote_logins {address} {password}"))
        )

    accepted = dict.fromkeys(PORTS, ACCEPTED)
    assert logins(server, "127.0.0.1", "root") == accepted
    assert logins(server, server.address, "root") == accepted, "as after a redirection"
    for port, outcome in logins(other, server.address, "root").items():
        assert "Set another one there, in iotdb sql: ALTER USER root SET PASSWORD" in outcome, port
    assert len(server.security_problems()) == 2, "one for each process"

    server.run(f"sbin/iotdb sql -e \"ALTER USER root SET PASSWORD '{PASSWORD}'\"")
    assert logins(other, server.address, PASSWORD) == accepted
    assert server.security_problems() == []

    join = "sbin/add-node.sh -cluster_rpc_ip 10.0.0.2 -seed_nodes 10.0.0.1:9003 -default_replica_num 1"
    assert "admits only its own user and root" in other.run(f"{join} -internal_security_optional true", 3)
    assert "admits only its own user and root" in other.run("sbin/remove-node.sh 2 -seed_nodes 10.0.0.1:9003", 3)
    server.stop(node)
    node = server.start("sbin/start-node.sh")
    server.wait_until_caught_up()

    # Its seed list still names only itself after another machine has joined.
    server.run("sbin/iotdb secret")
    other.copy_secret(server)
    server.stop(node)
    node = server.start("sbin/start-node.sh")
    server.wait_until_caught_up()
    other.start(join)
    other.wait_until_caught_up()
    server.stop(node)
    assert "needs a secret" in server.run(f"rm {HOME}/conf/cluster.secret; sbin/start-node.sh", 1)


def test_three_machines_form_a_cluster_which_grows_and_shrinks(hosts: list[Host]) -> None:
    *seeds, fourth, client = hosts
    assert "create it with `sbin/iotdb secret`" in seeds[0].run(START, 1)
    seeds[0].run("sbin/iotdb secret")
    for host in seeds[1:]:
        host.copy_secret(seeds[0])
    for host in seeds:
        host.start(START.replace("ip 10.0.0.1", f"ip {host.address}"))
    for host in seeds:
        host.wait_until_caught_up()
    assert "Authentication failed" in seeds[1].run("sbin/iotdb sql -e 'SHOW VERSION'", 1)
    writer = client.start_writer(*seeds)

    assert "this cluster has a secret" in fourth.run(f"{ADD} -internal_security_optional true", 3)
    assert "this cluster has a secret" in client.run(REMOVE, 3)
    fourth.copy_secret(seeds[0])
    added = fourth.start(ADD)
    fourth.wait_until_caught_up()
    seeds[0].run("sbin/nodetool.sh migration --wait")
    assert seeds[2].run("sbin/nodetool.sh status").count(" on\n") == 4
    assert seeds[0].security_problems() == []

    assert "is successfully removed" in seeds[1].run(REMOVE)
    fourth.finish(added, 3)
    assert client.end_writer(writer)["stored"] == [True] * 3


def test_a_cluster_without_a_secret_is_upgraded_under_writes(hosts: list[Host], tmp_path: Path) -> None:
    *members, stranger, client = hosts
    previous = f"cd {extract(PREVIOUS_RELEASE, tmp_path)}; {sys.executable} -m iotdb_cluster node"
    seeds = ",".join(f"{host.address}:9003:40010:55560" for host in members)
    nodes = []
    for host in members:
        host.configure(f"cluster_rpc_ip={host.address} seed_nodes={seeds}")
        nodes.append(host.start(previous))
    for host in members:
        host.wait_until_caught_up()
    members[0].run(f"sbin/iotdb sql -e \"ALTER USER root SET PASSWORD '{PASSWORD}'\"")
    writer = client.start_writer(*members)

    # An operator who has not read the manual is told, and can go back.
    members[2].stop(nodes[2])
    files = members[2].files()
    assert "also set internal_security_optional=true" in members[2].run("sbin/start-node.sh", 1)
    assert members[2].files() == files
    nodes[2] = members[2].start(previous)
    members[2].wait_until_caught_up()

    members[0].run("sbin/iotdb secret")
    for host in members[1:]:
        host.copy_secret(members[0])
    for host in members:
        host.configure("internal_security_optional=true")
    for host, node in zip(members, nodes, strict=True):
        host.stop(node)
        host.start("sbin/start-node.sh")
        host.wait_until_caught_up()
    assert len(members[0].security_problems()) == 3

    for host in members:
        host.configure("internal_security_optional=false")
    members[1].run(f"sbin/iotdb sql --password {PASSWORD} -e 'LOAD CONFIGURATION'")
    assert members[0].security_problems() == []
    assert "this cluster has a secret" in stranger.run(f"{ADD} -internal_security_optional true", 3)

    report = client.end_writer(writer)
    assert report["stored"] == [True] * 3
    assert report["written"] > 100
    assert report["longest_s"] < OUTAGE_S_MAX
    assert " NO " not in members[0].run("sbin/nodetool.sh digest")
