"""A dropped database is removed from every data group, including groups created during the drop."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.cluster.membership.reconcilers import Reconcilers
from iotdb_cluster.runtime.idle import IdleRounds
from iotdb_cluster.runtime.tasks import cancel_and_wait
from tests.support.raft_drivers import context_of, run_virtual, world_of


def test_database_drop_reaches_a_group_created_during_the_drop() -> None:
    """A database drop also reaches a data group that is created during the drop.

    Shards may move into the new group from one that had not yet applied the drop.
    """

    async def main() -> None:
        groups, notified, done = [SimpleNamespace(id=number) for number in (1, 2, 3)], [], []
        dropping = [SimpleNamespace(id=9, path="root.sg", changed=40, dropping=True)]

        async def propose_when_ready(group: Any, payload: bytes, deadline: Any) -> None:
            del payload, deadline
            notified.append(group())
            if group() == 3:
                groups.append(SimpleNamespace(id=4))

        async def propose(command: Any, deadline: Any) -> None:
            del command, deadline
            done.append(list(notified))
            dropping.clear()

        async def register() -> None:
            """Do nothing, because the node is already registered."""

        state = SimpleNamespace(
            bootstrapped=True,
            groups=groups,
            databases=lambda **_: list(dropping),
            registry=SimpleNamespace(all_set_aside=list),
            owner_of_slot=lambda slot: (groups[1], slot),
            slot_map=SimpleNamespace(schema_slot_of=len),
        )
        node = context_of(
            world_of(1),
            driver=SimpleNamespace(groups={}, idle=IdleRounds(100, float)),
            meta=SimpleNamespace(state=state, leads=True, propose=propose),
            proposals=SimpleNamespace(propose_when_ready=propose_when_ready),
        )
        reconcilers = Reconcilers(node, SimpleNamespace(register=register), None)  # type: ignore[arg-type]
        running = asyncio.create_task(reconcilers.run())
        await asyncio.sleep(1)
        await cancel_and_wait(running)
        assert done == [[2, 1, 3, 4]]

    run_virtual(main)
