"""A delete whose intent is in the log is never reported as rejected."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.transport import Calls, Deadline, Leaders
from iotdb_cluster.cluster.transport.messages import AWAIT_DELETE
from iotdb_cluster.common.errors import CallerError, NotLeader, Status
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from tests.support.raft_drivers import context_of, run_virtual, world_of


class NoPeers:
    async def call(self, *_: object) -> memoryview:
        raise AssertionError("no other node may get a request")


class OneGroup:
    """A fake meta state with one database, whose slots belong to group 1."""

    members_changed = 1
    partition_interval = 604_800_000
    slot_map = SimpleNamespace(schema_slot_of=lambda _: 0)

    def databases_touched(self, _: object) -> list[Any]:
        return [SimpleNamespace(id=1, path="root.a", ttl_ms=None, dropping=False, hashed_path="")]

    def owner_of_slot(self, _: int) -> tuple[Any, int]:
        return SimpleNamespace(id=1), 1


@pytest.mark.parametrize(
    "lost", [NotLeader(0, "no leader"), CallerError(Status.NO_CONNECTION, "gone"), CallerError(Status.TIME_OUT, "late")]
)
def test_delete_reports_a_timeout_if_the_leader_is_lost_after_logging_the_intent(lost: CallerError) -> None:

    async def main() -> object:
        world = world_of(1)
        calls = Calls(1, NoPeers())

        async def retired(*_: object) -> None:
            raise lost

        calls.serve(AWAIT_DELETE, retired)

        async def propose_once(*_: object) -> Any:
            return {"intent": 4}

        async def barrier(_: Deadline) -> None:
            """Return at once, because the fake state is always current."""

        node = context_of(
            world,
            calls=calls,
            leaders=Leaders(world, lambda _: 1, lambda _: [1]),
            proposals=SimpleNamespace(propose_once=propose_once),
            meta=SimpleNamespace(state=OneGroup(), barrier=barrier),
            settings=Settings(NodeAddress("a", 1, 2, 3), (), "/d"),
        )
        try:
            changes = SchemaChanges(node, SchemaCatalog(node))
            return await changes.delete_points(["root.a.d.s"], False, 0, 9, Deadline(world, 500))
        except CallerError as error:
            return error.code

    assert run_virtual(main) is Status.TIME_OUT
