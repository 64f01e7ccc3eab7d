"""The part of the meta state that membership changes affect: nodes, groups, slot owners and the current change.

`ClusterState` holds the values and serializes them. The commands that change it are in `members`, `groups`, `moves` and
`changes`, each with a table of handlers. A handler that raises has changed nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.meta.records import (
    META_GROUP,
    ChangeKind,
    GroupRecord,
    Loss,
    MembershipChange,
    Move,
    NodeAddress,
    NodeRecord,
    NodeState,
    PlannedMove,
    Replica,
    ReplicaRole,
)
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.slots import SlotMap, SlotStrategy
from iotdb_cluster.partition.table import PartitionTable

META_VOTERS_MAX = 7  # further members of the meta group are learners: a larger quorum slows every decision
DOMAINS_LEVEL = 5  # the cluster level from which meta stores hosts and zones, and replicas are placed by them


def command_error(message: str) -> CallerError:
    """Return the error for a refused membership command. The message should give the reason and a remedy."""
    return CallerError(Status.START_UP_ERROR, message)


@dataclass
class ClusterState:
    """The cluster's topology: nodes, groups (the meta group is group 0), slot owners, moves and the current change.

    A node's identifier is also its replica id in the meta group. Node identifiers and the replica ids of data groups
    share one number space, and no number is used twice: nodes count from 1, data replicas from `first_replica`. In
    clusters of the first release `first_replica` is the number after the initial members; there a joining node takes
    the next replica id.
    """

    level: int = 0
    settings: dict[str, Any] = field(default_factory=dict)
    nodes: dict[int, NodeRecord] = field(default_factory=dict)
    groups: dict[int, GroupRecord] = field(default_factory=dict)
    first_replica: int = 1
    next_replica: int = 1
    highest_node: int = 0
    table: PartitionTable | None = None
    moves: dict[int, Move] = field(default_factory=dict)
    change: MembershipChange | None = None
    slot_map: SlotMap = field(default_factory=SlotMap)
    losses: tuple[Loss, ...] = ()  # data losses that operators accepted, oldest first
    rolled_back: frozenset[int] = frozenset()  # slots that may have lost entries, until their shards are recovered
    mislabelled: bool = False  # an initial member has turned out to be elsewhere than the bootstrap assumed
    changed: int = 0  # the log index of the last change to this state
    id: str = ""  # the random identity of the cluster, from level 9 on; it never changes, and is not restored

    @property
    def replication(self) -> int:
        return int(self.settings["replication"])

    @property
    def ring(self) -> Ring:
        """The members that are neither leaving nor dead."""
        return Ring(number for number, node in self.nodes.items() if node.stays and not node.dead)

    @property
    def supports_domains(self) -> bool:
        return self.level >= DOMAINS_LEVEL

    @property
    def owners(self) -> PartitionTable:
        check(self.table is not None, "the partition table is read before the bootstrap")
        return self.table  # type: ignore[return-value]

    def node_at(self, address: NodeAddress) -> NodeRecord | None:
        """Return the live member at this address, or None. A dead member's address may have been reused."""
        living = (node for _, node in sorted(self.nodes.items()) if not node.dead)
        return next((node for node in living if node.address[:2] == address[:2]), None)

    def allocate_replica_id(self) -> int:
        """Allocate a replica id that has never been used."""
        self.next_replica += 1
        return self.next_replica - 1

    def allocate_node_id(self) -> int:
        """Allocate a node identifier that has never been used."""
        number = self.highest_node + 1
        self.highest_node = number if number < self.first_replica else self.allocate_replica_id()
        return self.highest_node

    def is_removed_node(self, identifier: int) -> bool:
        return 0 < identifier <= self.highest_node and identifier not in self.nodes

    def is_excluded(self, identifier: int) -> bool:
        """Return whether a member is dead and no longer in the meta group, so that it cannot take part in anything."""
        node = self.nodes.get(identifier)
        return node is not None and node.dead and self.groups[META_GROUP].replica_of(identifier) is None

    def is_removed_replica(self, replica: int) -> bool:
        used = replica <= self.highest_node if replica < self.first_replica else replica < self.next_replica
        return replica > 0 and used and all(group.replica(replica) is None for group in self.groups.values())

    def has_moves(self, group: int) -> bool:
        """Return whether the group is the source or target of a slot move."""
        return any(group in (move.source, move.target) for move in self.moves.values())

    def map_slots(self) -> None:
        """Set `slot_map` from the settings that were fixed at the bootstrap."""
        strategy = SlotStrategy(self.settings.get("slot_strategy", SlotStrategy.HASH))
        self.slot_map = SlotMap(strategy, len(self.groups[META_GROUP].initial_members))

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> dict[str, Any]:
        """Return the topology as a JSON value. Equal states give equal values."""
        change = self.change
        labels = [[node.id, *node.labels] for _, node in sorted(self.nodes.items()) if any(node.labels)]
        domains = {"labels": labels, "spread": change is not None and change.spread, "mislabelled": self.mislabelled}
        return {
            **{name: value for name, value in domains.items() if value},  # omitted if empty, to match older releases
            **({"rolled_back": sorted(self.rolled_back)} if self.rolled_back else {}),
            **({"cluster_id": self.id} if self.id else {}),
            "level": self.level,
            "settings": self.settings,
            "nodes": [
                [node.id, list(node.address), node.incarnation, node.start, node.level, node.state, node.dead]
                for _, node in sorted(self.nodes.items())
            ],
            "groups": [
                [
                    group.id,
                    group.generation,
                    [[item.id, item.node, item.role] for item in group.replicas],
                    list(group.initial_members),
                    group.earlier_targets,
                ]
                for _, group in sorted(self.groups.items())
            ],
            "first_replica": self.first_replica,
            "next_replica": self.next_replica,
            "highest_node": self.highest_node,
            "table": None if self.table is None else self.table.dump(),
            "moves": [[move.id, move.source, move.target, move.slots] for _, move in sorted(self.moves.items())],
            "change": None
            if change is None
            else [change.id, change.kind, change.node, change.paused, change.planned_moves],
            "losses": [[loss.meta_index, loss.node, list(loss.groups), loss.slots] for loss in self.losses],
            "members_changed": self.changed,
        }

    @classmethod
    def load(cls, dumped: Mapping[str, Any], version: int) -> ClusterState:
        """Restore the topology from a snapshot. Version 1 snapshots have no membership changes."""
        cluster = cls(dumped["level"], dumped["settings"], id=dumped.get("cluster_id", ""))
        for identifier, address, incarnation, start, level, *optional in dumped["nodes"]:
            state, dead = optional or (NodeState.NORMAL, False)
            cluster.nodes[identifier] = NodeRecord(
                identifier, NodeAddress(*address), incarnation, start, level, NodeState(state), dead
            )
        for identifier, *labels in dumped.get("labels", ()):
            cluster.nodes[identifier] = replace(cluster.nodes[identifier], labels=Domain(*labels))
        cluster.rolled_back = frozenset(dumped.get("rolled_back", ()))
        cluster.mislabelled = dumped.get("mislabelled", False)

        # In version 1, a replica has a voter flag instead of a role, and a group's replicas are its initial members.
        for number, generation, replicas, *optional in dumped["groups"]:
            if version == 1:
                replicas = [
                    [item, node, ReplicaRole.VOTER if voter else ReplicaRole.LEARNER] for item, node, voter in replicas
                ]
            members = tuple(Replica(item, node, ReplicaRole(role)) for item, node, role in replicas)
            initial_members, earlier = optional or ([item.id for item in members], ())
            cluster.groups[number] = GroupRecord(
                number, generation, members, tuple(initial_members), tuple(map(tuple, earlier))
            )

        # Ids must never be reused. Version 1 predates the removal of nodes, so there the present ones give the highest.
        highest = max(cluster.nodes, default=0)
        cluster.highest_node = dumped.get("highest_node", highest)
        cluster.first_replica = dumped.get("first_replica", highest + 1)
        cluster.next_replica = dumped["next_replica"]

        cluster.table = None if dumped["table"] is None else PartitionTable(dumped["table"])
        for move, source, target, slots in dumped.get("moves", ()):
            cluster.moves[move] = Move(move, source, target, tuple((slot, epoch) for slot, epoch in slots))
        if dumped.get("change") is not None:
            number, kind, node, paused, wanted = dumped["change"]
            moves = tuple(PlannedMove(source, target, tuple(slots)) for source, target, slots in wanted)
            cluster.change = MembershipChange(
                number, ChangeKind(kind), node, paused, moves, dumped.get("spread", False)
            )
        cluster.losses = tuple(
            Loss(meta_index, node, tuple(lost_groups), slots)
            for meta_index, node, lost_groups, slots in dumped.get("losses", ())
        )

        # The slot map is not stored. It follows from the settings and the meta group, which the bootstrap creates.
        if cluster.table is not None:
            cluster.map_slots()
        cluster.changed = dumped["members_changed"]
        return cluster
