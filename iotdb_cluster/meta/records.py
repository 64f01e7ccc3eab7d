"""The values in meta's state: nodes, groups, moves, changes, storage groups; and the result of a command."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from iotdb_cluster.common.addresses import place_text
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.partition.domains import Domain

META_GROUP = 0  # its group id; a data group's is the identifier of its header


class NodeAddress(NamedTuple):
    """The address that a node advertises: `host` is a name or a literal address, never a wildcard."""

    host: str
    meta_port: int
    data_port: int
    client_port: int

    @property
    def name(self) -> str:
        """`host:meta_port`, which names a node in seed lists and messages."""
        return place_text(self.host, self.meta_port)

    @property
    def text(self) -> str:
        """`host:meta:data:client`, as the tools print a node."""
        return place_text(*self)


class NodeState(StrEnum):
    """The life cycle of a member."""

    JOINING = "joining"
    NORMAL = "normal"
    LEAVING = "leaving"


@dataclass(frozen=True, slots=True)
class Node:
    """A member of the cluster. `incarnation` and `start` are 0 until it has registered.

    `level` is the cluster level that its program knows. `dead`: it is being removed without its own help, or a forced
    recovery of the meta group left it out and it has to be removed. `labels`: its `node_host` and `node_zone`, each
    empty if it is not configured.
    """

    id: int
    address: NodeAddress
    incarnation: int = 0
    start: int = 0
    level: int = 0
    state: NodeState = NodeState.NORMAL
    dead: bool = False
    labels: Domain = field(default_factory=Domain)

    @property
    def domain(self) -> Domain:
        """Its failure domain. The host defaults to that of its address."""
        host = self.address.host.lower()
        return Domain(self.labels.host or ("127.0.0.1" if host == "localhost" else host), self.labels.zone)

    @property
    def registered(self) -> bool:
        return self.start > 0

    @property
    def stays(self) -> bool:
        """Whether it is not leaving."""
        return self.state is not NodeState.LEAVING


class Role(StrEnum):
    """The role of a replica in its group. The group is settled when none is `joining` or `leaving`."""

    VOTER = "voter"
    LEARNER = "learner"  # only in the meta group: it follows and never votes
    JOINING = "joining"  # will become a voter; its role in Raft's configuration is not known here
    LEAVING = "leaving"  # will be removed; Raft's configuration may still have it as a voter


@dataclass(frozen=True, slots=True)
class Replica:
    """A member of a Raft group. `id` identifies it there and in the durable log, and is never reused."""

    id: int
    node: int
    role: Role = Role.VOTER

    @property
    def voter(self) -> bool:
        """Whether it may be a voter now, as far as meta knows."""
        return self.role in (Role.VOTER, Role.LEAVING)


@dataclass(frozen=True, slots=True)
class Group:
    """A Raft group. `generation` grows with each forced recovery.

    `founders`: the group's first replica ids, which the first record of every replica's log names. `earlier`: former
    targets, voter ids each, that Raft's configuration may still have: those since the last `group_shaped`. After a
    forced recovery they include the targets of the previous generation, until the survivors are known to be voters:
    before that, a single survivor may hold the only copy of acknowledged entries.
    """

    id: int
    generation: int
    replicas: tuple[Replica, ...]
    founders: tuple[int, ...] = ()
    earlier: tuple[tuple[int, ...], ...] = ()

    @property
    def header(self) -> int:
        """The node that heads the group; 0 for the meta group."""
        return self.id

    @property
    def nodes(self) -> tuple[int, ...]:
        return tuple(replica.node for replica in self.replicas)

    @property
    def voters(self) -> tuple[Replica, ...]:
        """The replicas that may be voters now."""
        return tuple(replica for replica in self.replicas if replica.voter)

    @property
    def target(self) -> tuple[Replica, ...]:
        """The replicas that should be its voters."""
        return tuple(replica for replica in self.replicas if replica.role in (Role.VOTER, Role.JOINING))

    @property
    def configurations(self) -> tuple[tuple[int, ...], ...]:
        """The configurations that Raft may be in, as voter ids: all that meta authorised and has not seen replaced."""
        return (*self.earlier, tuple(replica.id for replica in self.target))

    @property
    def settled(self) -> bool:
        """Whether Raft's configuration is known to be the target."""
        return not self.earlier and all(replica.role in (Role.VOTER, Role.LEARNER) for replica in self.replicas)

    def unmet_majorities(self, dead: Iterable[int]) -> list[tuple[int, ...]]:
        """The configurations in which these replica ids, with those that were left out before, are a majority."""
        alive = {replica.id for replica in self.replicas} - set(dead)
        return [members for members in self.configurations if len(set(members) - alive) >= len(members) // 2 + 1]

    def replica_of(self, node: int) -> Replica | None:
        """The node's replica of this group."""
        return next((replica for replica in self.replicas if replica.node == node), None)

    def replica(self, replica_id: int) -> Replica | None:
        return next((replica for replica in self.replicas if replica.id == replica_id), None)


@dataclass(frozen=True, slots=True)
class Move:
    """Slots that are moving. `id` is the meta index of `begin_move`; `slots` are pairs (slot, reserved epoch)."""

    id: int
    source: int
    target: int
    slots: tuple[tuple[int, int], ...]


class ChangeKind(StrEnum):
    """What the operator asked for."""

    JOIN = "join"
    LEAVE = "leave"
    REPLACE = "replace"
    REBALANCE = "rebalance"
    REPLICATION = "replication"


class WantedMove(NamedTuple):
    """One move of a rebalance."""

    source: int
    target: int
    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Change:
    """The membership change under way; `id` is the meta index at which it began.

    `node`: the one that joins or leaves. `wanted`: the moves of a rebalance. No new step begins while it is paused.
    `spread`: it places replicas by failure domain. A change that began before an upgrade keeps to the ring.
    """

    id: int
    kind: ChangeKind
    node: int = 0
    paused: bool = False
    wanted: tuple[WantedMove, ...] = ()
    spread: bool = False


class Loss(NamedTuple):
    """An accepted loss, decided at meta index `at`.

    With a dead `node`: its groups were removed, and their slots started over empty in others. With `node` 0: one group
    continued without its majority, and points of its slots may be lost. Without `groups`: `node` was started with
    `--accept-loss`, and its groups, which had so many slots, may have lost entries.
    """

    at: int
    node: int
    groups: tuple[int, ...]
    slots: int


@dataclass(frozen=True, slots=True)
class StorageGroup:
    """`id` is the meta index of its creation, `changed` that of the last change to it.

    `dropping`: it is being dropped: it takes no writes, and no storage group can be created at, above or below it.
    """

    id: int
    path: str
    ttl_ms: int | None = None
    dropping: bool = False
    changed: int = 0


class RestoreAttempt(NamedTuple):
    """An incomplete restore. `backup` identifies the backup; `id` is the meta index at which this attempt began."""

    backup: str
    id: int


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a command: an error, or a JSON value. `duplicate`: the request had been applied before."""

    error: CallerError | None = None
    value: Any = None
    duplicate: bool = False

    def unwrap(self) -> Any:
        """The value; raises the error if there is one."""
        if self.error is not None:
            raise self.error
        return self.value
