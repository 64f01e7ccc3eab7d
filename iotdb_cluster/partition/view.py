"""The view of the cluster that plans are computed from: plain values."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property

from iotdb_cluster.partition.domains import Domain

Slots = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MemberView:
    """A node as the planner sees it. `stays` is false while it leaves; a `dead` node is permanently gone."""

    id: int
    joining: bool = False
    stays: bool = True
    dead: bool = False
    domain: Domain = field(default_factory=Domain)


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """A replica as the planner sees it: whether it is `in_target`, and known to be a Raft voter (`settled`)."""

    id: int
    node: int
    in_target: bool = True
    settled: bool = True


@dataclass(frozen=True, slots=True)
class GroupView:
    """A data group as the planner sees it. `id` is its header node; Raft may still use any of `earlier_targets`."""

    id: int
    generation: int
    replicas: tuple[ReplicaView, ...]
    earlier_targets: tuple[tuple[int, ...], ...] = ()

    @property
    def settled(self) -> bool:
        return not self.earlier_targets and all(replica.settled for replica in self.replicas)

    @property
    def configurations(self) -> tuple[tuple[int, ...], ...]:
        """The configurations that Raft may be in, as voter ids."""
        return (*self.earlier_targets, tuple(replica.id for replica in self.replicas if replica.in_target))


@dataclass(frozen=True, slots=True)
class MoveView:
    """A slot move in progress, as the planner sees it."""

    id: int
    source: int
    target: int
    slots: Slots


@dataclass(frozen=True)
class ClusterView:
    """The cluster state from which the steps of a membership change are planned.

    Nodes and groups are sorted by id, `owners[slot]` is a group id, and `change` is 0 if there is none. `meta_voters`,
    `meta_learners` and `meta_joining` are nodes; Raft may or may not have the joining ones yet. `planned_moves` has the
    (source, target, slots) moves of a rebalance. With `spread`, placement respects failure domains.
    """

    nodes: tuple[MemberView, ...]
    replication: int
    groups: tuple[GroupView, ...]
    owners: Slots
    meta_voters: tuple[int, ...]
    meta_learners: tuple[int, ...] = ()
    meta_joining: tuple[int, ...] = ()
    meta_voters_max: int = 7
    moves: tuple[MoveView, ...] = ()
    planned_moves: tuple[tuple[int, int, Slots], ...] = ()
    change: int = 0
    paused: bool = False
    spread: bool = False

    @cached_property
    def members(self) -> dict[int, MemberView]:
        return {node.id: node for node in self.nodes}

    @cached_property
    def by_id(self) -> dict[int, GroupView]:
        return {group.id: group for group in self.groups}

    @cached_property
    def staying(self) -> tuple[int, ...]:
        """The identifiers of members neither leaving nor dead, ascending. Only these get replicas and slots."""
        return tuple(sorted(node.id for node in self.nodes if node.stays and not node.dead))

    @cached_property
    def domains(self) -> dict[int, Domain]:
        """The failure domain of each node, as placement sees it: the same for all without `spread`."""
        return {node.id: node.domain if self.spread else Domain() for node in self.nodes}

    @cached_property
    def staying_domains(self) -> dict[int, Domain]:
        return {node: self.domains[node] for node in self.staying}

    @cached_property
    def meta_members(self) -> frozenset[int]:
        """The nodes that are, or may be, in the meta group."""
        return frozenset((*self.meta_voters, *self.meta_learners, *self.meta_joining))

    def with_meta(self, node: int, *, voter: bool | None) -> ClusterView:
        """Return a view in which the node is a voter (True), a learner (False) or not a member (None) of meta."""
        voters, learners = set(self.meta_voters) - {node}, set(self.meta_learners) - {node}
        if voter is not None:
            (voters if voter else learners).add(node)
        joining = tuple(other for other in self.meta_joining if other != node)
        return replace(
            self, meta_voters=tuple(sorted(voters)), meta_learners=tuple(sorted(learners)), meta_joining=joining
        )

    @cached_property
    def dead(self) -> frozenset[int]:
        return frozenset(node.id for node in self.nodes if node.dead)

    @property
    def membership_changes(self) -> bool:
        """Whether a node joins or leaves. Only then are slots spread evenly; otherwise they stay where they are."""
        return any(node.joining or not node.stays for node in self.nodes)

    @cached_property
    def moving(self) -> frozenset[int]:
        """The groups that are the source or target of a slot move."""
        return frozenset(group for move in self.moves for group in (move.source, move.target))

    def has_quorum(self, group: GroupView) -> bool:
        """Return whether the group has a live majority in each configuration that Raft may be in."""
        dead = {replica.id for replica in group.replicas if replica.node in self.dead}
        return all(2 * len(dead & set(members)) < len(members) for members in group.configurations)
