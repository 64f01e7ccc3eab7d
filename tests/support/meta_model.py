"""Applies commands directly to a `MetaState`, without Raft."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.meta import MetaState, NodeAddress, commands
from iotdb_cluster.meta.command_codec import encode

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


def bootstrap(nodes: int = 3, level: int = 1, **changed: Any) -> bytes:
    members = [(node, *address(node)) for node in range(1, nodes + 1)]
    command = commands.Bootstrap(SETTINGS | changed, members, "hash", level, commands.DATA_REPLICAS_FROM)
    return encode(command, NO_REQUEST)


def apply(state: MetaState, command: commands.Command) -> Any:
    """Apply a command without a request id as the next entry. Return its value, or raise its error."""
    return state.apply(state.applied + 1, encode(command, NO_REQUEST)).unwrap()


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
            meta.do(commands.RegisterNode, node, 70 + node, 1, address(node), 1)
        return meta

    def entry(self, payload: bytes) -> Any:
        return self.state.apply(self.state.applied + 1, payload)

    def do(self, command: Callable[..., commands.Command], *fields: Any) -> Any:
        self.sequence += 1
        return self.entry(encode(command(*fields), RequestId(1, 1, self.sequence, self.sequence))).unwrap()

    def refused(self, code: int, message: str, command: Callable[..., commands.Command], *fields: Any) -> None:
        with pytest.raises(CallerError) as caught:
            self.do(command, *fields)
        assert (caught.value.code, caught.value.message) == (code, message)

    def refuses(self, part: str, command: Callable[..., commands.Command], *fields: Any) -> None:
        """Assert that a command is rejected with a message containing `part`, and changes no cluster state."""
        before = self.state.cluster.dump()
        with pytest.raises(CallerError) as caught:
            self.do(command, *fields)
        assert part in caught.value.message
        assert self.state.cluster.dump() == before

    def join(self, node: int, incarnation: int = 0, replaces: int = 0, **agreed: Any) -> Any:
        settings = {**AGREED, "default_replica_num": self.state.replication, **agreed}
        node_address = address(node)
        return self.do(commands.JoinNode, node_address, incarnation or 170 + node, 1, 1, settings, replaces)

    def reload(self) -> None:
        self.state = MetaState.load(self.state.dump())
