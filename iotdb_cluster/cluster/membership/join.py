"""Joins a running cluster: sends a join request to each seed in turn, and stores the response.

The file `joined` in the system directory holds u32 CRC32C, then, packed, the node's id, the initial members of the meta
group, the members' addresses, the cluster's identity, and after a forced recovery the generation of the meta group.
That is what the node needs to open its replica of the meta group and to exchange messages before that replica has
caught up. The file is written before the node's id. After a crash in between, the node repeats the request with the
same incarnation and gets the same response.
"""

from __future__ import annotations

import asyncio
import logging
import posixpath
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from crc32c import crc32c
from msgspec.structs import replace

from iotdb_cluster.cluster.config import NodeAddress, Settings, seed_addresses
from iotdb_cluster.cluster.log import Identity, set_identifier
from iotdb_cluster.cluster.membership.bootstrap import (
    REPORT_MS,
    NodeRejected,
    NotAMember,
    agree_with_seeds,
    comparable_settings,
    poll_seeds,
)
from iotdb_cluster.cluster.transport import NodePeers, messages
from iotdb_cluster.cluster.transport.messages import NodeInfo
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.meta import LEVEL
from iotdb_cluster.runtime.world import FileSystem, World, read_file, replace_file

logger = logging.getLogger(__name__)

CURRENT_MEMBERS = messages.IsMember(0, True)  # requests the member list after a read barrier of the meta group
CALL_TIMEOUT_MS = 5_000  # for one call to a seed at the first start
JOIN_TIMEOUT_MS = 10_000  # for one join request, which the meta group must commit
ROUND_MS = 1_000  # interval between attempts
_FILE = "joined"


@dataclass(frozen=True, slots=True)
class JoinRecord:
    """The cluster's response to a join: the new node's id, the initial members, and all members' addresses.

    `generation` is the meta group's, `elected` the node with whose log it began.
    """

    node: int
    initial_members: tuple[int, ...]
    addresses: Mapping[int, NodeAddress]
    generation: int = 1
    elected: int = 0
    cluster_id: str = ""  # empty if the cluster had none yet

    @classmethod
    def load(cls, value: Mapping[str, Any]) -> JoinRecord:
        """Decode a `JOIN` response, or the output of `dump`."""
        addresses = {int(node_id): NodeAddress(*address) for node_id, *address in value["nodes"]}
        initial_members = tuple(int(member) for member in value["founders"])
        origin = value.get("generation", 1), value.get("elected", 0)
        return cls(int(value["node"]), initial_members, addresses, *origin, value.get("cluster_id", ""))

    def dump(self) -> dict[str, Any]:
        nodes = [[node_id, *address] for node_id, address in sorted(self.addresses.items())]
        forced = {"generation": self.generation, "elected": self.elected} if self.generation > 1 else {}
        identified = {"cluster_id": self.cluster_id} if self.cluster_id else {}
        return {"node": self.node, "founders": list(self.initial_members), "nodes": nodes, **forced, **identified}


@dataclass(frozen=True, slots=True)
class StartupMembership:
    """A starting node's identity and the peers that it has learned of. `joined` is None for an initial member."""

    identity: Identity
    addresses: Mapping[int, NodeAddress]
    incarnations: Mapping[int, int]
    joined: JoinRecord | None = None


async def enter_cluster(
    world: World, settings: Settings, identity: Identity, peers: NodePeers, report: Callable[[str], None]
) -> StartupMembership:
    """Bootstrap a cluster with the seeds, join their cluster, or restart with the stored identity.

    `report` receives descriptions of what the node is waiting for. Raises SystemFault if the node cannot start.
    """

    async def fetch_info(address: NodeAddress) -> NodeInfo:
        return await peers.call_address(address, messages.NODE_INFO, None, CALL_TIMEOUT_MS)

    async def send(address: NodeAddress, request: messages.JoinRequest) -> Mapping[str, Any]:
        info = await fetch_info(address)
        if _is_stranger(settings, info):
            await _prefer_other_seeds(settings, address, info, fetch_info)
        if settings.partition_interval != settings.partition_interval_ms:
            request = replace(request, settings=comparable_settings(settings, info.agreement))
        return dict(await peers.call_address(address, messages.JOIN, request, JOIN_TIMEOUT_MS))

    async def fetch_members(address: NodeAddress) -> messages.MemberList:
        return await peers.call_address(address, messages.IS_MEMBER, CURRENT_MEMBERS, CALL_TIMEOUT_MS)

    try:
        joined = read_join_record(world.files, settings.system_path)
    except CorruptData as error:  # a member has the same in its meta log, and a new node asks again
        logger.warning("ignoring the record of this node's join: %s", error)
        joined = None
    if identity.identifier:
        await check_no_copy(settings, identity, joined, fetch_info)
        if settings.joins:
            await check_still_member(settings, identity, fetch_members)
        if joined is None:
            return StartupMembership(identity, {}, {})
        return StartupMembership(identity, joined.addresses, {}, joined)
    if settings.joins or joined is not None:
        report("a seed node to admit this node")
        joined = await request_join(world, settings, identity, send)
        write_join_record(world.files, settings.system_path, joined)
        identity = set_identifier(world.files, settings.wal_path, identity, joined.node)
        return StartupMembership(identity, joined.addresses, {}, joined)
    initial_members = await agree_with_seeds(world, settings, identity.incarnation, fetch_info, report)
    identity = set_identifier(world.files, settings.wal_path, identity, initial_members.own_id)
    return StartupMembership(identity, initial_members.addresses, initial_members.incarnations)


def _is_stranger(settings: Settings, info: NodeInfo) -> bool:
    """Return whether a node's cluster lacks one of this node's seeds, so that it would refuse a join."""
    members = {*info.incarnations, *info.agreement.get("seed_nodes", ()), settings.address.name}
    return any(seed.name not in members for seed in settings.seeds)


async def _prefer_other_seeds(
    settings: Settings,
    address: NodeAddress,
    stranger: NodeInfo,
    fetch_info: Callable[[NodeAddress], Awaitable[NodeInfo]],
) -> None:
    """Raise CallerError if another seed is in the configured cluster. Otherwise the stranger's refusal is due."""
    others = {seed.name: seed for seed in settings.seeds if seed.name not in (address.name, settings.address.name)}
    responses, _ = await poll_seeds(others, fetch_info)
    if any(info.formed and not _is_stranger(settings, info) for info in responses.values()):
        raise CallerError(Status.NO_CONNECTION, f"{stranger.name} responds there, which does not know the other seeds")


async def check_no_copy(
    settings: Settings,
    identity: Identity,
    joined: JoinRecord | None,
    send: Callable[[NodeAddress], Awaitable[NodeInfo]],
) -> None:
    """Raise `NodeRejected` if this node also runs at its original address, so these directories are a copy."""
    addresses = seed_addresses(settings) if joined is None else joined.addresses
    first = addresses.get(identity.identifier)
    if first is None or first.name == settings.address.name:
        return
    try:
        info = await send(first)
    except CallerError:
        return  # the node has moved to the new address
    if info.incarnation == identity.incarnation:
        raise NodeRejected(
            f"these directories are a copy of those of node {identity.identifier}, which runs at {first.name}: start "
            "with empty directories to join its cluster"
        )


def write_join_record(files: FileSystem, directory: str, joined: JoinRecord) -> None:
    """Durably store the cluster's response to this node's join. Raises OSError."""
    body = pack(joined.dump())
    replace_file(files, posixpath.join(directory, _FILE), crc32c(body).to_bytes(4, "big") + body)


def read_join_record(files: FileSystem, directory: str) -> JoinRecord | None:
    """Read the stored join response, or return None if the node never joined. Raises CorruptData or OSError."""
    path = posixpath.join(directory, _FILE)
    if not files.exists(path):
        return None
    data = read_file(files, path)
    if len(data) < 4 or int.from_bytes(data[:4], "big") != crc32c(data[4:]):
        raise CorruptData(f"{path} offset 0: checksum mismatch")
    head, _ = unpack(data[4:])
    return JoinRecord.load(head)


async def request_join(
    world: World,
    settings: Settings,
    identity: Identity,
    send: Callable[[NodeAddress, messages.JoinRequest], Awaitable[Mapping[str, Any]]],
) -> JoinRecord:
    """Send join requests to the seeds in turn until the cluster admits this node.

    Raises `NodeRejected` if the cluster refuses, or is busy with another membership change until the start timeout, and
    SystemFault if no seed responds in time.
    """
    seeds = [seed for seed in settings.seeds if seed.name != settings.address.name]
    # The cluster recognizes a repeated request by its incarnation, so a retry cannot admit this node twice.
    request = messages.JoinRequest(
        settings.address,
        identity.incarnation,
        identity.start_number,
        LEVEL,
        settings.bootstrap_values(),
        settings.replaces,
        settings.accept_loss,
        settings.labels,
    )

    began_ms = reported_ms = world.clock.monotonic_ms()
    while True:
        busy, failures = "", []
        for seed in seeds:
            try:
                response = await send(seed, request)
            except CallerError as error:
                if error.code == Status.START_UP_ERROR:
                    raise NodeRejected(f"{seed.name} refused to admit this node: {error.message}") from None
                failures.append(f"{seed.name}: {error.message}")
                continue
            # All seeds ask the same meta group, so the others would report the same change.
            if "busy" in response:
                busy = f"{seed.name}: {response['busy']}"
                break
            joined = JoinRecord.load(response)
            logger.info("%s has admitted this node: it is node %d of %d", seed.name, joined.node, len(joined.addresses))
            warn_of_loss(settings.replaces, response)
            return joined

        reason, now_ms = busy or "; ".join(failures), world.clock.monotonic_ms()
        if now_ms - began_ms >= settings.start_timeout_ms:
            seconds = settings.start_timeout_ms // 1000
            if busy:
                raise NodeRejected(f"not admitted within {seconds} s: {busy}")
            raise SystemFault(f"no seed node admitted this node within {seconds} s: {reason}")
        if now_ms - reported_ms >= REPORT_MS or now_ms == reported_ms == began_ms:
            reported_ms = now_ms
            logger.info("not admitted yet, retrying: %s", reason)
        await asyncio.sleep(ROUND_MS / 1000)


def warn_of_loss(node: int, value: Mapping[str, Any]) -> None:
    """Log what was lost with a dead node. `value` is the result of the meta command `join_node` or `leave_node`."""
    if value.get("lost"):
        logger.warning(
            "%d slots whose only copy was on the dead node %d are reset to empty (the loss was accepted); databases "
            "dropped with them: %s", value["lost"], node, ", ".join(value["dropped"]) or "none",
        )  # fmt: skip


async def check_still_member(
    settings: Settings, identity: Identity, send: Callable[[NodeAddress], Awaitable[messages.MemberList]]
) -> None:
    """Check that a node that was started to join, but already has an id, is a member of the seeds' cluster.

    `send` returns a seed's response to `CURRENT_MEMBERS`. Raises `NotAMember` if the node is not a member. If no
    seed completes its read barrier, the stored membership is trusted.
    """
    denying: list[str] = []  # one of these may be another cluster's node at the address of a stopped member
    for seed in settings.seeds:
        if seed.name == settings.address.name:
            continue
        try:
            response = await send(seed)
        except CallerError as error:
            logger.info("cannot check with %s whether this node is a member: %s", seed.name, error.message)
            continue
        if not response.current:  # an older release responds without a barrier, so its list may be stale
            continue
        if identity.incarnation in [incarnation for _, incarnation, *_ in response.nodes]:
            logger.info("this node is already a member: starting as node %d", identity.identifier)
            return
        denying.append(seed.name)
    if denying:
        raise NotAMember(
            f"these directories belong to node {identity.identifier} of another cluster, or to a removed node: "
            f"the cluster of {denying[0]} has no such member. To join it, start with empty directories"
        )
