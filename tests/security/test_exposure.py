"""The addresses that a node listens on, and its warnings if other machines can reach it."""

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from iotdb.Session import Session

from tests.support.commands import settled_status
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ADVICE = "the password of root is still 'root': ALTER USER root SET PASSWORD"
_LISTENS = "0A"


def listening(pid: int) -> dict[int, str]:
    """Return a process's listening ports, each with its address in the kernel's hexadecimal form."""
    sockets = {
        link.readlink().name.removeprefix("socket:[").removesuffix("]")
        for link in Path(f"/proc/{pid}/fd").iterdir()
        if link.is_symlink() and str(link.readlink()).startswith("socket:")
    }
    addresses = {}
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            words = line.split()
            if words[3] == _LISTENS and words[9] in sockets:
                address, port = words[1].split(":")
                addresses[int(port, 16)] = address
    return addresses


def test_local_cluster_listens_only_on_loopback(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=2) as cluster:
        cluster.add()
        for member in cluster.members:
            addresses = listening(cluster.pid(member.number))
            assert set(addresses) == {*member.needed_ports, member.nodetool_port, member.web_port}
            assert set(addresses.values()) == {"0100007F"}, "127.0.0.1"
            assert ADVICE not in cluster.log(member.number)
            (line,) = [line for line in cluster.log(member.number).splitlines() if "internal_tls_certificate" in line]
            assert " INFO " in line
            assert "this node is reachable only from this machine" in line
            assert "without rpc_tls_certificate, clients send passwords" in line
        assert "warning" not in settled_status(cluster).stdout


def test_exposed_node_warns_until_the_root_password_is_changed(
    new_cluster: Callable[..., Processes],
) -> None:
    with new_cluster(nodes=1, rpc_address="0.0.0.0") as cluster:

        def status(*words: str) -> subprocess.CompletedProcess[str]:
            run: subprocess.CompletedProcess[str] = cluster.nodetool(*words, "status")
            assert run.returncode == 0
            return run

        lines = status().stdout.splitlines()
        assert lines[1].endswith("->        on")
        assert lines[2].startswith("warning: every program on this machine, but no other machine, can log in")
        assert ADVICE in lines[2]
        report = json.loads(status("--json").stdout)
        assert report["nodes"] == [[cluster.member(1).seed, "on"]]
        assert ADVICE in report["warnings"][0]
        assert len(re.findall(re.escape(ADVICE), cluster.log(1))) == 1
        assert re.search(" WARNING .* without rpc_tls_certificate, clients send passwords", cluster.log(1))

        session = Session("127.0.0.1", cluster.ports[0], "root", "root")
        session.open(False)
        session.execute_non_query_statement("ALTER USER root SET PASSWORD 'better'")
        session.close()
        assert "warning" not in status().stdout
        assert json.loads(status("--json").stdout)["warnings"] == []

        cluster.stop()
        cluster.launch(1)
        cluster.wait()
        assert len(re.findall(re.escape(ADVICE), cluster.log(1))) == 1, "the second start has nothing to say"
