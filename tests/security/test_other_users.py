"""Other users of a node's machine can read its status, but not change or copy data through its local ports."""

import json
import os
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from iotdb_cluster.cluster.config import LoadedSettings
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status
from tests.simulator.nodes import send_nodetool_command
from tests.simulator.world import NodeFailed
from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.simulated_cluster import Trial

NOBODY = 65_534
STATUS_COMMANDS = {
    *("checkup", "groups", "header", "health", "host", "hottest", "load", "migration", "partition", "placement"),
    *("ring", "snapshots", "status"),
}
COMMANDS = {kind.command() for kind in nodetool.Request.kinds() if not kind.__subclasses__()}


def test_another_user_can_send_only_the_status_commands() -> None:
    with Trial(2, nodes=1, replication=1) as trial:
        trial.simulation.network.other_users.add("client")
        for login in ({}, {"user": "root", "password": "root"}):
            responses = {command: trial.send_command(1, command, **login) for command in sorted(COMMANDS)}
            served = {
                command for command, response in responses.items() if response.get("code") != Status.NO_PERMISSION
            }
            assert served == STATUS_COMMANDS


def test_only_the_administrators_changed_password_gives_authority(caplog: pytest.LogCaptureFixture) -> None:
    with Trial(2, nodes=1, replication=1) as trial, caplog.at_level("INFO"):
        trial.execute("CREATE USER anna 'anna-5521'")
        trial.execute("ALTER USER root SET PASSWORD 'tide-8812'")
        trial.simulation.network.other_users.add("client")

        def code(user: str, password: str) -> int | None:
            return trial.send_command(1, "rebalance", user=user, password=password).get("code")

        assert code("anna", "anna-5521") == Status.NO_PERMISSION
        assert code("root", "tide-8813") == Status.WRONG_LOGIN_PASSWORD
        assert code("root", "tide-8812") is None
        assert "event=denied user=anna" in caplog.text
        assert "event=administration user=root" in caplog.text
        assert "tide-88" not in caplog.text


@pytest.mark.parametrize("strangers", ["other_users", "other_machines"])
def test_a_stranger_joins_a_cluster_without_a_secret_only_if_it_opts_out(strangers: str) -> None:
    with Trial(4, nodes=1, replication=1) as trial:
        getattr(trial.simulation.network, strangers).add("node2")
        trial.add(2)
        with pytest.raises(NodeFailed, match="admits only its own user and root on its own machine"):
            trial.simulation.run_until(30_000)
        assert [node.id for node in trial.nodes[1].context.meta.state.nodes] == [1]

    with Trial(4, nodes=1, replication=1, internal_security_optional=True) as trial:
        getattr(trial.simulation.network, strangers).add("node2")
        trial.add(2)
        trial.numbers.append(2)
        trial.until_serving()
        (warning,) = (text for text in trial.send_command(1, "status")["warnings"] if "security_optional" in text)
        assert "can join this cluster and copy its data: add a secret" in warning


def test_a_node_sends_nothing_to_another_user_at_a_members_address() -> None:
    with Trial(6) as trial:
        trial.crash(3)
        trial.simulation.network.other_users.add("node3")  # its process still accepts the others' connections
        trial.restart(3)
        trial.execute("CREATE USER anna 'anna-5521'")
        trial.simulation.run_until(10_000)
        assert not trial.nodes[3].built or trial.nodes[3].context.meta.state.auth.password_of("anna") is None
        checkup = trial.run(send_nodetool_command(trial.world, "node1", "checkup"), 120_000)
        assert "admits only its own user" in checkup["nodes"][2]["failure"]


def test_a_reload_does_not_cut_a_node_off_from_other_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(7, nodes=2, replication=2, internal_security_optional=True) as trial:
        node = trial.nodes[1]
        closed = LoadedSettings(replace(node.settings, internal_security_optional=False), ())
        monkeypatch.setattr(node.coordinator.reloader, "read_files", lambda: closed)
        with pytest.raises(CallerError, match="first restart every node with the secret"):
            trial.execute("LOAD CONFIGURATION")
        assert node.settings.internal_security_optional


def as_nobody(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a client command as another user. Its modules must be loaded, since that user may be unable to read them."""
    os.seteuid(NOBODY)
    try:
        return run_iotdb(*arguments)
    finally:
        os.seteuid(0)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_another_user_can_neither_prune_nor_remove(new_cluster: Callable[..., Processes], tmp_path: Path) -> None:
    with new_cluster(nodes=2, replication=1) as cluster:
        tool, repository = ("nodetool", "-p", cluster.member(1).nodetool_port), ("--repository", tmp_path / "backups")
        remove = ("remove", "-home", "/nonexistent", "-seed_nodes", cluster.member(1).seed)
        for _ in range(2):
            assert run_iotdb(*tool, "-pw", "ignored", "backup", *repository).returncode == 0
        assert run_iotdb(*remove, "99").returncode == 3, "loads its modules"

        def snapshots() -> int:
            return len(json.loads(run_iotdb(*tool, "--json", "backups", *repository).stdout)["snapshots"])

        prune = ("prune", *repository, "--keep-last", "1", "--keep-within", "0s")
        for login in ((), ("-u", "root", "-pw", "root")):
            refused = as_nobody(*tool, *login, *prune)
            assert (refused.returncode, "prune needs the node's own user or root" in refused.stderr) == (3, True)
        refused = as_nobody(*remove, "2")
        assert (refused.returncode, "admits only its own user and root" in refused.stderr) == (3, True)
        assert as_nobody(*tool, "status").stdout.count(" on\n") == 2
        assert snapshots() == 2

        assert (
            run_iotdb("sql", "-p", cluster.ports[0], "-e", "ALTER USER root SET PASSWORD 'tide-8812'").returncode == 0
        )
        assert as_nobody(*tool, "-pw", "tide-8812", *prune).returncode == 0
        assert snapshots() == 1
