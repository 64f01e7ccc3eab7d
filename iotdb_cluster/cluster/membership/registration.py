"""Bootstraps the cluster, registers each start of this node, and describes the node to others."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

from msgspec import structs

from iotdb_cluster.auth import SALT_BYTES, hash_password
from iotdb_cluster.cluster.config import NodeAddress, Settings, seed_ids
from iotdb_cluster.cluster.log import Identity, outdated_advice
from iotdb_cluster.cluster.membership.bootstrap import NodeOutdated, NodeRejected, NodeRemoved
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes
from iotdb_cluster.cluster.membership.upgrade_guard import UpgradeGuard
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.cluster.transport.messages import NODE_INFO, NodeInfo
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import PARTITIONS_PER_DATABASE_MAX
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.meta import LEVEL, META_VOTERS_MAX, MetaState, NodeRecord, commands
from iotdb_cluster.meta.members import RegistrationRefusal
from iotdb_cluster.partition.domains import Domain, pick_voters
from iotdb_cluster.partition.placement import place_replicas
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

STEP_TIMEOUT_MS = 5_000  # for one proposal
LABELS_TIMEOUT_MS = 1_000  # initial members that take longer report their labels when they register
CLUSTER_ID_BYTES = 16
PORT_MAX = 65_535


class Registration:
    """Bootstraps the cluster if this node is the first leader of the meta group, and registers the node's starts."""

    def __init__(
        self, node: NodeContext, identity: Identity, guard: UpgradeGuard, peers: NodePeers, known_nodes: KnownNodes
    ) -> None:
        self._peers = peers
        self._known_nodes = known_nodes
        self._guard = guard
        self._node = node
        self._identity = identity
        self._warned = False  # whether an address conflict with another member was logged

    async def bootstrap(self) -> None:
        """Propose the first entry of the meta group. Proposing it twice is harmless."""
        settings = self._node.settings
        salt = self._node.world.random.randbytes(SALT_BYTES)
        hashed = await self._node.world.workers.run(hash_password, settings.admin_password, salt, pool=Pool.PASSWORD)
        addresses = {node_id: self._node.addresses[node_id] for node_id in sorted(seed_ids(settings.seeds).values())}
        nodes = [(node_id, *address) for node_id, address in addresses.items()]
        command = commands.Bootstrap(
            settings.fixed_values(), nodes, hashed, LEVEL, commands.DATA_REPLICAS_FROM, settings.admin_name
        )
        await self._node.meta.propose(await self._placed(command, addresses), self._node.deadline(STEP_TIMEOUT_MS))

    async def _placed(self, command: commands.Bootstrap, addresses: dict[int, NodeAddress]) -> commands.Bootstrap:
        """Add the placement of the replicas to a bootstrap, unless no node has labels and it equals the ring's."""
        node, replication = self._node, self._node.settings.replication
        reported = await asyncio.gather(*map(self._labels_at, addresses.values()))
        labels = {node_id: domain for node_id, domain in zip(addresses, reported, strict=True) if any(domain)}
        domains = {
            node_id: NodeRecord(node_id, address, labels=labels.get(node_id, Domain())).domain
            for node_id, address in addresses.items()
        }
        groups = await node.world.workers.run(place_replicas, domains, replication)
        voters, ring = pick_voters(domains, META_VOTERS_MAX), Ring(addresses)
        as_ring = all(members == ring.members(header, replication) for header, members in groups.items())
        if as_ring and not labels and tuple(voters) == ring.nodes[:META_VOTERS_MAX]:
            return command
        return commands.BootstrapPlaced(
            **structs.asdict(command),
            labels=[(node_id, *domain) for node_id, domain in sorted(labels.items())],
            groups=sorted(groups.items()),
            voters=voters,
        )

    async def _labels_at(self, address: NodeAddress) -> Domain:
        """Return the labels of an initial member, if it responds. It is called by address, as it may have no id yet."""
        if address.name == self._node.settings.address.name:
            return self._node.settings.labels
        try:
            info = await self._peers.call_address(address, NODE_INFO, None, LABELS_TIMEOUT_MS)
        except CallerError as error:
            logger.info("%s did not report its host and zone: %s", address.name, error.message)
            return Domain()
        return info.labels if info.name == address.name else Domain()

    async def identify_cluster(self) -> None:
        """As the leader of the meta group, give the cluster its identity, unless it has one."""
        meta = self._node.meta
        if meta.leads and not meta.state.cluster.id:
            # An identity whose entry was lost is used again, since other members may know it too.
            cluster_id = self._known_nodes.cluster_id or self._node.world.random.randbytes(CLUSTER_ID_BYTES).hex()
            await meta.propose(commands.IdentifyCluster(cluster_id), self._node.deadline(STEP_TIMEOUT_MS))

    async def register(self) -> None:
        """Register this start of the node with the meta group, once. Raises `NodeRejected` if it is refused.

        A claim that this node is not a member may come from the other side of a partition in which both sides were
        recovered by force. The CallerError is then raised, and `MembershipApi` determines the truth.
        """
        identity = self._identity
        full_restart = await self._guard.is_full_restart(self._node.deadline(STEP_TIMEOUT_MS))
        address = self._free_address()
        record = self._node.meta.state.node(identity.identifier)
        # Older releases would ignore labels, so the node registers again when the last of them has been upgraded.
        labels = self._node.settings.labels if self._node.meta.state.cluster.supports_domains else None
        if (
            record is not None
            and (record.incarnation, record.start, record.address)
            == (identity.incarnation, identity.start_number, address)
            and labels in (None, record.labels)
        ):
            if address != self._node.settings.address:
                raise CallerError(Status.PARTITION_NOT_READY, "this node's address still belongs to another member")
            return
        command = commands.RegisterNode(
            identity.identifier,
            identity.incarnation,
            identity.start_number,
            address,
            LEVEL,
            labels,
            log_loss=self._node.has_unreported_loss,
            full_restart=commands.FULL_RESTART_BELOW if full_restart else 0,
        )
        try:
            await self._node.meta.propose(command, self._node.deadline(STEP_TIMEOUT_MS))
        except CallerError as error:
            if error.code != Status.START_UP_ERROR:
                raise
            refusal = RegistrationRefusal.of(error)
            removed = refusal in (RegistrationRefusal.NOT_A_MEMBER, RegistrationRefusal.EXCLUDED)
            is_first_generation = self._node.log.view(self._node.id).generation == 1  # this node's side was not forced
            if self._node.meta.state.is_removed_node(identity.identifier) or (removed and is_first_generation):
                raise NodeRemoved(error.message) from None
            if removed or refusal is RegistrationRefusal.ADDRESS_TAKEN:
                raise
            if refusal is RegistrationRefusal.OUTDATED_START:
                raise NodeOutdated(f"{error.message}. {outdated_advice(identity.identifier)}") from None
            raise NodeRejected(error.message) from None
        self._compare_settings()

    def _free_address(self) -> NodeAddress:
        """Return the address to register: this node's own, or a placeholder while meta has another member there.

        That member has moved too, perhaps to this node's old address. Both can register once each has released its old
        one.
        """
        state, address, own_id = self._node.meta.state, self._node.settings.address, self._identity.identifier
        holder = next(
            (
                member
                for member in state.nodes
                if member.id != own_id and not member.dead and member.address[:2] == address[:2]
            ),
            None,
        )
        if holder is None:
            return address
        if not self._warned:
            self._warned = True
            logger.warning(
                "the cluster still has node %d at %s, the address of this node: waiting until that node starts at its "
                "new address; if it is lost, remove it (iotdb remove %d)", holder.id, address.name, holder.id,
            )  # fmt: skip
        return address._replace(meta_port=PORT_MAX - own_id % PORT_MAX)

    def _compare_settings(self) -> None:
        """Warn if the configured seeds or replication differ from the stored values, which take precedence."""
        state = self._node.meta.state
        members = sorted(node.address.name for node in state.nodes)
        unknown = sorted({seed.name for seed in self._node.settings.seeds} - set(members))
        if unknown:
            logger.warning(
                "ignoring %s in seed_nodes: not members of the cluster, whose members are %s", unknown, members
            )
        if state.has_legacy_time_units:
            logger.warning(
                "this cluster was created by release 0.1, with time partitions of %g s (at most %d per database), and "
                "TTLs set by that release have no effect: restore a backup of it into a new cluster "
                "(docs/operations.md)",
                state.partition_interval / PER_SECOND[self._node.settings.timestamp_precision],
                PARTITIONS_PER_DATABASE_MAX,
            )
        if self._node.settings.replication != state.replication:
            logger.warning(
                "ignoring default_replica_num=%d: the cluster's replication factor is %d",
                self._node.settings.replication,
                state.replication,
            )


def describe_node(
    settings: Settings, identity: Identity, state: MetaState, positions: Mapping[int, LogPosition]
) -> NodeInfo:
    """Describe this node to a peer that is starting. `positions` has where this node last saw each of its peers."""
    bootstrapped = state.bootstrapped
    nodes = state.nodes if bootstrapped else []
    incarnations = {node.address.name: node.incarnation for node in nodes if node.registered}
    name = settings.address.name
    agreement = settings.bootstrap_values()
    if bootstrapped:
        agreement["partition_interval"] = state.partition_interval // 1000
    else:
        agreement |= settings.password_agreement()
    return NodeInfo(
        name,
        settings.address,
        identity.incarnation,
        agreement,
        bootstrapped,
        incarnations,
        settings.labels,
        level=LEVEL,
        node=identity.identifier,
        positions=dict(positions),
    )
