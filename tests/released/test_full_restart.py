"""Upgrades of real clusters that are too old for a rolling upgrade."""

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bench.harness.thrift import THRIFT, Session, execute_as_0_12
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode, StartError
from tests.released.fleet_load import FleetLoad
from tests.released.table_load import TableLoad
from tests.released.test_rolling_upgrade import (
    PREVIOUS_RELEASE,
    ROOT,
    TIMEOUT_S,
    assert_equal_replicas,
    extract,
)
from tests.support.processes import Processes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("release", "later_release"),
    [
        ("d08a80a", None),
        ("51cbfc0", None),
        ("742e3cc2", None),
        ("70a8ba32", None),
        ("568a9a51", None),
        ("e0fcb400", None),
        ("2b7c3579", None),
        ("2c960d0c", None),
        pytest.param("2c960d0c", PREVIOUS_RELEASE, id="unfinished-upgrade"),
    ],
)
def test_old_release_needs_a_full_restart_to_upgrade_even_with_a_dead_member(
    new_cluster: Callable[..., Processes],
    release: str,
    later_release: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, previous_tree = new_cluster(nodes=3), extract(release, tmp_path)
    first, second, third = members = cluster.members

    def launch(tree: Path, *some: Any) -> None:
        monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", tree)
        for member in some:
            cluster.loopback.launch(member)

    def start(tree: Path, *some: Any) -> None:
        launch(tree, *some)
        cluster.loopback.wait_until_serving(some)

    def append(member: LoopbackNode, row: int) -> None:
        with closing(Session(member.client_port, version="V_0_12")) as session:
            sql = f"INSERT INTO root.old.d(timestamp, v) VALUES ({row}, 1.5)"
            session.call("executeStatement", THRIFT.TSExecuteStatementReq(session.id, sql, session.statement_id))
        assert execute_as_0_12(member.client_port, "SELECT v FROM root.old.d") == row

    def has_logged(member: LoopbackNode, text: str) -> bool:
        return any(text in path.read_text() for path in (member.directory / "logs").glob("*.log"))

    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", previous_tree)
    cluster.loopback.start()
    append(first, 1)
    behind = "node 1 .*node 2 .*node 3"
    if later_release:  # the third node keeps the cluster at the old level
        previous_tree = extract(later_release, tmp_path)
        behind = "node 3"
        cluster.loopback.stop([first, second], quietly=True)
        start(previous_tree, first, second)
    cluster.loopback.stop([first], quietly=True)
    refusal = rf"too old for a rolling upgrade.*node 2 .*node 3 .*0\.9\.0 has not been started on {behind} .*stop all"
    with pytest.raises(StartError, match=refusal):
        start(ROOT, first)
    start(previous_tree, first)
    append(first, 2)

    cluster.loopback.stop(members, quietly=True)
    start(ROOT, first, second)
    append(second, 3)
    fleet, table = FleetLoad("root.fleet", devices=8, devices_max=9), TableLoad()
    fleet.write(first.client_port)
    table.write(second.web_port)

    # The dead member returns with an older release. It must not receive the entries that it cannot apply.
    launch(previous_tree, third)
    deadline = time.monotonic() + TIMEOUT_S
    while not (has_logged(first, "ignoring node 3") or has_logged(third, "upgrade it")):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    append(first, 4)
    cluster.loopback.stop([third], quietly=True)
    assert not has_logged(third, "Traceback")

    start(ROOT, third)
    append(third, 5)
    fleet.check(third.client_port)
    table.check(third.web_port)
    assert_equal_replicas(cluster)
