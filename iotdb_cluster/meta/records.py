"""The records of the meta state (nodes, groups, moves, changes and databases), and the result of a command."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.partition.domains import Domain

META_GROUP = 0  # the meta group's id; a data group has the id of its header node
NO_OWNER = "-"  # the owner of a dropped user's queries and views; no statement accepts it as a user name


class NodeAddress(NamedTuple):
    """The address that a node advertises: `host` is a name or a literal address, never a wildcard."""

    host: str
    meta_port: int
    data_port: int
    client_port: int

    @property
    def name(self) -> str:
        """The address as `host:meta_port`, which names a node in seed lists and messages."""
        return format_host_ports(self.host, self.meta_port)

    @property
    def text(self) -> str:
        """The address as `host:meta:data:client`, which is how the tools print a node."""
        return format_host_ports(*self)


class NodeState(StrEnum):
    """The stage of a node's membership in the cluster."""

    JOINING = "joining"
    NORMAL = "normal"
    LEAVING = "leaving"


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A member of the cluster. `incarnation` and `start` are 0 until it has registered.

    `level` is the cluster level that its release supports. `dead` means that it is being removed without its
    cooperation, or that a forced recovery of the meta group excluded it and it must be removed. `labels` has its
    `node_host` and `node_zone`, each empty if not configured.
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
        """The node's failure domain. The host defaults to the host of its address."""
        host = self.address.host.lower()
        return Domain(self.labels.host or ("127.0.0.1" if host == "localhost" else host), self.labels.zone)

    @property
    def registered(self) -> bool:
        return self.start > 0

    @property
    def stays(self) -> bool:
        """Whether the node remains in the cluster, that is, is not leaving."""
        return self.state is not NodeState.LEAVING


class ReplicaRole(StrEnum):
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
    role: ReplicaRole = ReplicaRole.VOTER

    @property
    def voter(self) -> bool:
        """Whether the replica may currently be a voter, according to the meta state."""
        return self.role in (ReplicaRole.VOTER, ReplicaRole.LEAVING)


@dataclass(frozen=True, slots=True)
class GroupRecord:
    """The meta state's record of a Raft group. `generation` increases with each forced recovery.

    `initial_members` has the group's first replica ids, which the first record of every replica's log names.
    `earlier_targets` has the voter ids of former targets that Raft may still use: those since the last
    `record_configuration` command. After a forced recovery it includes the targets of the previous generation until the
    survivors are known to be voters, because until then a single survivor may hold the only copy of acknowledged
    entries.
    """

    id: int
    generation: int
    replicas: tuple[Replica, ...]
    initial_members: tuple[int, ...] = ()
    earlier_targets: tuple[tuple[int, ...], ...] = ()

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
        """The replicas that will be the group's voters once its membership has settled."""
        return tuple(replica for replica in self.replicas if replica.role in (ReplicaRole.VOTER, ReplicaRole.JOINING))

    @property
    def configurations(self) -> tuple[tuple[int, ...], ...]:
        """The configurations that Raft may be in, as voter ids: all that meta authorised and has not seen replaced."""
        return (*self.earlier_targets, tuple(replica.id for replica in self.target))

    @property
    def settled(self) -> bool:
        """Whether Raft's configuration is known to be the target."""
        return not self.earlier_targets and all(
            replica.role in (ReplicaRole.VOTER, ReplicaRole.LEARNER) for replica in self.replicas
        )

    def lost_majorities(self, dead: Iterable[int]) -> list[tuple[int, ...]]:
        """Return the configurations in which the `dead` replicas, with those excluded earlier, form a majority."""
        alive = {replica.id for replica in self.replicas} - set(dead)
        return [members for members in self.configurations if len(set(members) - alive) >= len(members) // 2 + 1]

    def replica_of(self, node: int) -> Replica | None:
        """Return the node's replica of this group, or None."""
        return next((replica for replica in self.replicas if replica.node == node), None)

    def replica(self, replica_id: int) -> Replica | None:
        return next((replica for replica in self.replicas if replica.id == replica_id), None)


@dataclass(frozen=True, slots=True)
class Move:
    """A slot move in progress. `id` is the meta index of `begin_move`; `slots` has (slot, reserved epoch) pairs."""

    id: int
    source: int
    target: int
    slots: tuple[tuple[int, int], ...]


class ChangeKind(StrEnum):
    """The kind of membership change that an operator requested."""

    JOIN = "join"
    LEAVE = "leave"
    REPLACE = "replace"
    REBALANCE = "rebalance"
    REPLICATION = "replication"


class PlannedMove(NamedTuple):
    """A slot move that a rebalance has planned."""

    source: int
    target: int
    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The membership change under way; `id` is the meta index at which it began.

    `node` is the node that joins or leaves, and `planned_moves` has the moves of a rebalance. No new step begins while
    it is `paused`. With `spread`, replicas are assigned by failure domain; a change that began before an upgrade keeps
    to the ring.
    """

    id: int
    kind: ChangeKind
    node: int = 0
    paused: bool = False
    planned_moves: tuple[PlannedMove, ...] = ()
    spread: bool = False


class Loss(NamedTuple):
    """A data loss that an operator accepted, at `meta_index`.

    With a dead `node`, its `groups` were removed and their slots restarted empty in others. With `node` 0, one group
    continued without its majority and may have lost points. Without `groups`, `node` was started with `--accept-loss`
    and its groups may have lost entries. `slots` counts the affected slots.
    """

    meta_index: int
    node: int
    groups: tuple[int, ...]
    slots: int


@dataclass(frozen=True, slots=True)
class DatabaseRecord:
    """The meta state's record of a database. `id` and `changed` are the meta indexes of its creation and last change.

    While it is `dropping`, it accepts no writes, and no database can be created at, above or below its path.
    While it is `staged`, only the restore that fills it can reach it; see `partial_restores`.
    If it was restored under another path, `hashed_path` may be its original one, so that devices keep their buckets.
    While it `is_set_aside`, it counts as dropped and its path is free, but its data stays for an undo.
    """

    id: int
    path: str
    ttl_ms: int | None = None
    dropping: bool = False
    changed: int = 0
    staged: bool = False
    hashed_path: str = ""
    is_set_aside: bool = False


class RestoreAttempt(NamedTuple):
    """An incomplete restore. `backup` identifies the backup; `id` is the meta index at which this attempt began."""

    backup: str
    id: int
    is_exclusive: bool = False  # clients cannot write; since level 10

    def dump(self) -> list[object]:
        """Return the stored form. That of a restore which is not exclusive equals that of earlier releases."""
        return list(self) if self.is_exclusive else [self.backup, self.id]


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The outcome of a command: an error, or a JSON value. `duplicate`: the request had been applied before."""

    error: CallerError | None = None
    value: Any = None
    duplicate: bool = False

    def unwrap(self) -> Any:
        """Return the command's value, or raise its error."""
        if self.error is not None:
            raise self.error
        return self.value
