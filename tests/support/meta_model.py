"""Applies commands directly to a `MetaState`, without Raft."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.meta import MetaState, NodeAddress, commands

SETTINGS = {"cluster_name": "c", "replication": 3, "partition_interval_ms": 604_800_000, "hash_salt": 2333}
AGREED = {
    "cluster_name": "c",
    "default_replica_num": 3,
    "partition_interval": 604_800,
    "hash_salt": 2333,
    "slot_strategy": "hash",
}


def address(node: int) -> NodeAddress:
    return NodeAddress("127.0.0.1", 9001 + 2 * node, 40008 + 2 * node, 55559 + node)


def bootstrap(nodes: int = 3, **changed: Any) -> bytes:
    return commands.bootstrap({**SETTINGS, **changed}, [(node, address(node)) for node in range(1, nodes + 1)], "hash")


@dataclass
class Meta:
    """A `MetaState` that assigns log indexes and request ids to the commands applied to it."""

    state: MetaState = field(default_factory=MetaState)
    sequence: int = 0

    @classmethod
    def founded(cls, nodes: int = 3, **changed: Any) -> Meta:
        meta = cls()
        meta.entry(bootstrap(nodes, **changed)).unwrap()
        for node in range(1, nodes + 1):
            meta.do(commands.register_node, node, 70 + node, 1, address(node), 1)
        return meta

    def entry(self, payload: bytes) -> Any:
        return self.state.apply(self.state.applied + 1, payload)

    def do(self, command: Callable[..., bytes], *fields: Any) -> Any:
        self.sequence += 1
        return self.entry(command(RequestId(1, 1, self.sequence, self.sequence), *fields)).unwrap()

    def refused(self, code: int, message: str, command: Callable[..., bytes], *fields: Any) -> None:
        with pytest.raises(CallerError) as caught:
            self.do(command, *fields)
        assert (caught.value.code, caught.value.message) == (code, message)

    def refuses(self, part: str, command: Callable[..., bytes], *fields: Any) -> None:
        """Assert that a command is rejected with a message containing `part`, and changes no cluster state."""
        before = self.state.cluster.dump()
        with pytest.raises(CallerError) as caught:
            self.do(command, *fields)
        assert part in caught.value.message
        assert self.state.cluster.dump() == before

    def join(self, node: int, incarnation: int = 0, replaces: int = 0, **agreed: Any) -> Any:
        settings = {**AGREED, "default_replica_num": self.state.replication, **agreed}
        node_address = address(node)
        return self.do(commands.join_node, node_address, incarnation or 170 + node, 1, 1, settings, replaces)

    def reload(self) -> None:
        self.state = MetaState.load(self.state.dump())
