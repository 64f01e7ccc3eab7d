"""The entries that the statement queue proposes, and how long it waits, over a schema slot that only lists them."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.corrections import reads, statement_queue
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.entries import AbortStatement, BeginStatement, StageSteps
from iotdb_cluster.data.statement_steps import AttributeChanges, decode_step, encode_step
from tests.support.stub_nodes import StubCluster, StubNode, simulate, sleep_ms

STEPS = [AttributeChanges("m", {f"d{number}": {"a": (None, "x")}}) for number in range(9)]


class Slot(StubCluster):
    """A queue of statements, each of which ends `running_ms` after its commit. `failing` entries are refused."""

    def __init__(self) -> None:
        super().__init__(None)
        self.queues = [StatementQueue(StubNode(self, node), self, self) for node in (0, 1)]
        self.timeout_ms = self.nodes[0].settings.write_timeout_ms
        self.entries: list[Any] = []
        self.retired = defaultdict[int, asyncio.Event](asyncio.Event)
        self.running_ms = 0
        self.failing = lambda _: False

    async def propose_at_schema_slot(self, _: Any, body: Any, __: Any) -> Any:
        self.entries.append(body)
        if self.failing(body):
            raise CallerError(Status.NO_LEADER, "planted")
        if isinstance(body, BeginStatement):
            self.retired[len(self.retired) + 1].clear()
            return [number for number, event in self.retired.items() if not event.is_set()]
        if isinstance(body, AbortStatement) or body.commit:
            delay_s = 0 if isinstance(body, AbortStatement) else self.running_ms / 1000
            asyncio.get_running_loop().call_later(delay_s, self.retired[body.number].set)
        return None

    async def wait_until_retired(self, _: Any, number: int, deadline: Any) -> None:
        while not self.retired[number].is_set():
            deadline.check("the statement ended")
            await sleep_ms(10)

    async def execute(self, steps: list[Any], planning_ms: int = 0, node: int = 0, table: int = 1) -> None:
        async def plan() -> AsyncIterator[list[Any]]:
            await sleep_ms(planning_ms)
            for step in steps:
                yield [step]

        await self.queues[node].execute(SimpleNamespace(id=table, path="m"), plan)

    def staged(self) -> list[Any]:
        return [decode_step(step) for body in self.entries if isinstance(body, StageSteps) for step in body.steps]


@pytest.mark.parametrize("count", [0, 1, 4, 5, 8, 9])
def test_all_steps_are_staged_in_order_and_only_the_last_entry_commits(count: int) -> None:
    async def main() -> None:
        slot = Slot()
        await slot.execute(STEPS[:count])
        assert slot.staged() == STEPS[:count]
        if count:
            assert [body.commit for body in slot.entries[1:]] == [False] * ((count - 1) // 4) + [True]
        else:
            assert slot.entries[1:] == [AbortStatement(1)]

    simulate(main())


@pytest.mark.parametrize(("node", "is_late"), list(product((0, 1), (False, True))))
def test_a_statement_waits_one_write_timeout_for_an_earlier_one(node: int, is_late: bool) -> None:
    async def main() -> None:
        slot = Slot()
        planning_ms = slot.timeout_ms + (100 if is_late else -100)
        first = asyncio.create_task(slot.execute(STEPS[:1], planning_ms))
        await sleep_ms(1)
        with pytest.raises(CallerError, match="try again: an earlier statement") if is_late else nullcontext():
            await slot.execute(STEPS[1:2], node=node)
        await first
        await slot.execute(STEPS[2:3], node=node)
        assert slot.staged() == (STEPS[0:3:2] if is_late else STEPS[:3])
        assert all(event.is_set() for event in slot.retired.values())
        assert len(slot.retired) == (2 if is_late and node == 0 else 3)  # a node queues one statement at a time

    simulate(main())


def test_a_slow_statement_renews_its_lease_despite_failures_and_then_stops() -> None:
    async def main() -> None:
        slot = Slot()
        slot.failing = lambda body: body == StageSteps(1)
        await slot.execute(STEPS[:1], 2 * STATEMENT_LEASE_MS + 1)
        await sleep_ms(STATEMENT_LEASE_MS)
        assert slot.entries[1:-1] == [StageSteps(1)] * 10
        assert slot.entries[-1].commit

    simulate(main())


@pytest.mark.parametrize(("count", "extra_ms"), list(product((1, 9), (-50, 50))))
def test_a_committed_statement_is_awaited_longer_for_each_step(count: int, extra_ms: int) -> None:
    async def main() -> None:
        slot = Slot()
        slot.running_ms = slot.timeout_ms + 100 * count + extra_ms
        with pytest.raises(OutcomeUnknown, match="do not repeat it") if extra_ms > 0 else nullcontext():
            await slot.execute(STEPS[:count])
        assert not any(isinstance(body, AbortStatement) for body in slot.entries)

    simulate(main())


@pytest.mark.parametrize(("limit", "count"), [("STAGED_BYTES_MAX", 3), ("STEP_BYTES_MAX", 1)])
def test_steps_are_accepted_up_to_their_limits(limit: str, count: int) -> None:
    async def main() -> None:
        slot, size = Slot(), count * len(encode_step(STEPS[0]))
        with patch.object(statement_queue, limit, size - 1), pytest.raises(CallerError, match="too much at once"):
            await slot.execute([STEPS[0]] * 3)
        assert slot.entries[1:] == [AbortStatement(1)]
        with patch.object(statement_queue, limit, size):
            await slot.execute([STEPS[0]] * 3)
        assert slot.staged() == [STEPS[0]] * 3

    simulate(main())


@pytest.mark.parametrize(("spare_bytes", "devices_max"), list(product((0, -1), (8, 7, 1))))
def test_rows_are_halved_until_each_step_is_within_both_limits(spare_bytes: int, devices_max: int) -> None:
    devices = Devices([f"root.a.d{number}" for number in range(8)], np.arange(8, dtype=np.int32))
    values = Column.of(DataType.INT64, list(range(8)))
    rows = Tablet(devices, client_shape(("v",), (ClientType.INT64,)), np.arange(8), [values])
    with patch.multiple(reads, STEP_BYTES_MAX=encoded_bytes(rows) + spare_bytes, STEP_DEVICES_MAX=devices_max):
        steps = [step for (step,) in reads.divide_step([rows])]
    length = 1 if devices_max == 1 else 8 if (spare_bytes, devices_max) == (0, 8) else 4
    assert [step.times.tolist() for step in steps] == np.arange(8).reshape(-1, length).tolist()
