"""An id that a node issued before its restart never names something of its next process."""

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.limits import QUERY_IDS_PER_NODE
from iotdb_cluster.rpc.handler import ResultSet
from tests.simulator.client import InsertRow
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROWS = 200
PAGE_ROWS = 10


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as cluster:
        yield cluster


def open_query(trial: Trial, node: int, text: str) -> ResultSet:
    sql = SqlSession(trial, node, tables=False)
    options = {"fetch_rows": PAGE_ROWS, "timeout_ms": 0, "query_id": sql.service.next_query_id()}
    return trial.run(sql.service.handler.execute(sql.session, text, "query", **options))


def next_values(trial: Trial, result: ResultSet) -> list[Any]:
    batch = trial.run(result.fetch(PAGE_ROWS))
    return [] if batch is None else batch.columns[0].tolist()


def test_a_paused_query_keeps_its_own_rows_after_the_leader_restarts(
    trial: Trial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.query.operators.sources.batch_rows_for", lambda _: PAGE_ROWS)
    for device, sign in (("a", 1.0), ("b", -1.0)):
        rows = [InsertRow(f"root.p.{device}", time, {"v": sign * time}) for time in range(ROWS)]
        trial.run(trial.client(1).insert_tablets([rows]))
    trial.execute("FLUSH")
    (leader,) = [node for node in trial.numbers if any(m.data.shards() for m in trial.machines(node).values())]
    (coordinator,) = set(trial.numbers) - {leader}
    first = open_query(trial, coordinator, "SELECT v FROM root.p.a")
    values = next_values(trial, first)
    trial.crash_and_restart(leader, 100)
    trial.until_serving()
    second = open_query(trial, coordinator, "SELECT v FROM root.p.b")
    other_values = next_values(trial, second)
    for result, received in ((first, values), (second, other_values)):
        while page := next_values(trial, result):
            received += page
    assert values == list(range(ROWS))
    assert other_values == [-time for time in range(ROWS)]


def test_session_statement_and_query_ids_differ_after_a_restart(trial: Trial) -> None:
    def issue_ids() -> set[tuple[str, int]]:
        trial.crash_and_restart(1, 0)
        trial.until_serving()
        service = SqlSession(trial).service
        query_ids = [service.next_query_id() for _ in range(100)]
        assert {query_id // QUERY_IDS_PER_NODE for query_id in query_ids} == {1}
        ids = {(kind, service.next_id(kind)) for kind in ("session", "statement") for _ in range(100)}
        return ids | {("query", query_id) for query_id in query_ids}

    assert issue_ids().isdisjoint(issue_ids())


def test_a_client_that_polls_its_job_does_not_get_the_result_of_a_job_after_the_restart(trial: Trial) -> None:
    first = trial.send_command(1, "backup", directory="/first")["job"]
    trial.crash_and_restart(1, 0)
    trial.until_serving()
    second = trial.send_command(1, "backup", directory="/second")["job"]
    assert "the node may have restarted" in trial.send_command(1, "job", job=first)["error"]
    assert trial.send_command(1, "job", job=second)["arguments"]["directory"] == "/second"
