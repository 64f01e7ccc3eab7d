"""Puts a node's membership components together."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from iotdb_cluster.cluster.log import Identity
from iotdb_cluster.cluster.membership.address_discovery import AddressDiscovery
from iotdb_cluster.cluster.membership.admin_api import MembershipApi
from iotdb_cluster.cluster.membership.controller import MembershipController
from iotdb_cluster.cluster.membership.forced_meta_recovery import ForcedMetaRecovery
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes
from iotdb_cluster.cluster.membership.reconcilers import Reconcilers, TableDriver
from iotdb_cluster.cluster.membership.reconfiguration import Reconfiguration
from iotdb_cluster.cluster.membership.registration import Registration
from iotdb_cluster.cluster.membership.remaining_work import RemainingWork
from iotdb_cluster.cluster.membership.shard_recovery import ShardRecovery
from iotdb_cluster.cluster.membership.upgrade_guard import UpgradeGuard
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, Replicas
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.cluster.transport.messages import MoveProgress


class Membership:
    """A node's membership components, with their nodetool `commands` and their background `loops`.

    `moves()` returns the progress of all slot moves.
    """

    def __init__(
        self,
        node: NodeContext,
        identity: Identity,
        peers: NodePeers,
        machine: MetaMachine,
        replicas: Replicas,
        moves: Callable[[], Awaitable[list[MoveProgress]]],
        known_nodes: KnownNodes,
        guard: UpgradeGuard,
        create_driver: Callable[[int], TableDriver],
    ) -> None:
        self.reconfiguration = Reconfiguration(node)
        self.reconcilers = Reconcilers(node, Registration(node, identity, guard, peers, known_nodes), create_driver)
        self.controller = MembershipController(node, peers)
        remaining = RemainingWork(node, self.controller.slot_usage, moves)
        api = MembershipApi(node, peers, self.controller, moves, remaining)
        recovery = ForcedMetaRecovery(node, replicas, machine)
        self.commands = [*api.commands, *recovery.commands]
        self.placement = api.placement
        announcer = AddressDiscovery(node, identity, peers, known_nodes)
        self.loops = {
            "reconciliation": self.reconcilers.run,
            "changes of replica sets": self.reconfiguration.run,
            "membership changes": self.controller.run,
            "removal watch": api.run,
            "forced recovery watch": recovery.run,
            "address discovery": announcer.run,
            "shard recovery": ShardRecovery(node).run,
            "estimate of remaining work": remaining.run,
        }
