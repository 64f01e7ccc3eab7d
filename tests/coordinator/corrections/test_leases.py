"""The leader of a schema slot aborts a statement exactly when its lease ends, and runs committed ones in order."""

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.coordinator.corrections.statement_driver import StatementDriver
from iotdb_cluster.data.entries import AbortStatement, EntryHeader, RunStep
from iotdb_cluster.data.statement_steps import OpenStatement
from tests.data.decoding import decode
from tests.support.stub_nodes import StubCluster, StubNode, simulate


class Queue(StubCluster):
    """A queue of statements without corrections. A step begins a delete, and the next one needs that to be retired."""

    def __init__(self) -> None:
        super().__init__(None, rate=0)
        self.open: list[OpenStatement] = []
        self.proposed: list[Any] = []
        self.has_open_delete = False
        self.group = SimpleNamespace(id=1, leads=True, raw=SimpleNamespace(term=1))
        node = StubNode(self, 1)
        data = SimpleNamespace(
            statements=lambda _: list(self.open),
            schema_header=lambda database: EntryHeader(NO_REQUEST, database, 0, 1),
            correction=lambda *_: None,
            is_retired=lambda *_: not self.has_open_delete,
        )
        node.machines, node.proposals = {1: SimpleNamespace(data=data)}, self
        self.driver = StatementDriver(node, 5, None)

    async def propose_when_ready(self, _: Any, payload: bytes, __: Any) -> None:
        self.proposed.append(body := decode(payload).body)
        (statement,) = (item for item in self.open if item.number == body.number)
        if isinstance(body, RunStep) and statement.steps:
            statement.steps.pop()
            self.has_open_delete = True
        else:
            self.open.remove(statement)


async def run_history(rng: Random) -> None:
    queue, seen_ms = Queue(), dict[int, int]()  # when the leader first saw each lease in its present form
    for number in range(1, 300):
        waiting = [item for item in queue.open if not item.is_committed]
        action = rng.choice(["begin", "begin", "renew", "commit", "retire", "wait", "wait", "election"])
        if action == "begin":
            queue.open.append(OpenStatement(number, (1, 1, number)))
        elif action == "renew" and waiting:
            (renewed := rng.choice(waiting)).renewals += 1
            seen_ms.pop(renewed.number, None)
        elif action == "commit" and waiting:
            waiting[0].is_committed, waiting[0].steps = True, ["step"] * rng.randrange(3)
        elif action == "retire":
            queue.has_open_delete = False
        elif action == "wait":
            ends_ms = [seen_ms[item.number] + STATEMENT_LEASE_MS for item in waiting if item.number in seen_ms]
            queue.skipped_ms = max(queue.skipped_ms, rng.choice(ends_ms or [0]) + rng.randint(-1, 1)) + (not ends_ms)
        elif action == "election":
            queue.group.raw.term += 1
            queue.group.leads = rng.random() < 0.8
            seen_ms.clear()

        expected, remaining = [], list(queue.open)
        for item in queue.open if queue.group.leads else ():
            if (
                not item.is_committed
                and queue.skipped_ms - seen_ms.setdefault(item.number, queue.skipped_ms) > STATEMENT_LEASE_MS
            ):
                expected.append(AbortStatement(item.number))
                remaining.remove(item)
        for item in remaining if queue.group.leads and not queue.has_open_delete else ():
            if item.is_committed:
                expected.append(RunStep(item.number, len(item.steps)))
            if item.steps or not item.is_committed:
                break
        queue.proposed = []
        assert await queue.driver.advance(queue.group) is False
        assert queue.proposed == expected, number


@pytest.mark.parametrize("seed", range(4))
def test_the_due_entries_are_those_of_the_model(seed: int) -> None:
    simulate(run_history(Random(seed)))
