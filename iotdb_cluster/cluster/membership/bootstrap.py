"""The first start of an initial member: determines its node id and agrees on the settings with a quorum of seeds.

An initial member's id is its position, from 1, in the seed list sorted by the text `host:meta_port` as written. A
quorum of the seeds bootstraps the cluster; the others may start later. A restart uses the stored membership and skips
all this.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.cluster.config import NodeAddress, Settings, seed_ids
from iotdb_cluster.cluster.transport.messages import NodeInfo
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import UNIT_KEY, has_legacy_time_units
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

ROUND_MS = 500  # interval between attempts to reach the seeds
LOCAL_SEEDS_HINT = "; start each with its own ports and -home DIR, or use `iotdb start` for a cluster on one machine"
REPORT_MS = 3_000  # interval between log lines that name the missing seeds


class NodeRejected(SystemFault):
    """Raised if the cluster or another seed rejects this node. The process exits with code 3."""


class NodeRemoved(NodeRejected):
    """Raised if this node was removed from the cluster."""


class NodeOutdated(NodeRejected):
    """Raised if a peer proves that this node's directories lack something that the node had stored."""


class SettingsMismatch(SystemFault):
    """Raised if the configuration contradicts what is fixed in the data directories. The process exits with code 4."""


class NotAMember(SettingsMismatch):
    """Raised if a node is started to join with directories of a removed node, or of another cluster."""


def check_stored_settings(settings: Settings, stored: Mapping[str, Any]) -> None:
    """Raise `SettingsMismatch`, listing the differences, if the cluster was bootstrapped with other settings."""
    stored = {"slot_strategy": "hash", **stored}  # clusters that predate this setting lack it
    unit, in_ms = stored["timestamp_precision"], settings.partition_interval_ms
    names = {"partition_interval_ms": f"partition_interval (here in {unit})"}
    # follows from the precision
    configured = {key: value for key, value in settings.fixed_values().items() if key != UNIT_KEY}
    is_legacy_interval = has_legacy_time_units(stored) and stored["partition_interval_ms"] == in_ms
    configured["partition_interval_ms"] = in_ms if is_legacy_interval else from_ms(in_ms, unit)
    mismatches = [
        f"{names.get(key, key)} is {value!r} in the configuration and {stored[key]!r} in the cluster"
        for key, value in configured.items()
        if stored.get(key) != value and key != "replication"  # nodetool set-replication changes that one
    ]
    if mismatches:
        raise SettingsMismatch(f"{'; '.join(mismatches)}: restore the cluster's values; they cannot be changed")


@dataclass(frozen=True, slots=True)
class InitialMembers:
    """The initial members by node id. Only those that responded have complete addresses and incarnations."""

    own_id: int
    addresses: Mapping[int, NodeAddress]
    incarnations: Mapping[int, int]


def comparable_settings(settings: Settings, remote: Mapping[str, Any]) -> dict[str, Any]:
    """Return this node's bootstrap settings for comparison with a peer's.

    If the peer measures the partition interval as release 0.1 did (`meta/time_units.py`), so does the result.
    """
    local, in_ms = settings.bootstrap_values(), settings.partition_interval_ms // 1000
    return {**local, "partition_interval": in_ms} if remote.get("partition_interval") == in_ms else local


def describe_differences(local: Mapping[str, Any], remote: Mapping[str, Any]) -> list[str]:
    """Return a message for each setting that differs between this node and a peer, with both values."""
    keys = sorted({*local, *remote})
    return [
        f"{key} is {local.get(key)!r} on this node and {remote.get(key)!r} on the other node"
        for key in keys
        if local.get(key) != remote.get(key)
    ]


async def agree_with_seeds(
    world: World,
    settings: Settings,
    incarnation: int,
    fetch_info: Callable[[NodeAddress], Awaitable[NodeInfo]],
    report: Callable[[str], None] = lambda _: None,
) -> InitialMembers:
    """Poll the other seeds until a quorum is up with the same settings. `report` receives what is still missing.

    Raises `NodeRejected`, or SystemFault after the start timeout.
    """
    # No group exists yet that could assign ids, so all seeds must derive the same ones from the list.
    node_ids = seed_ids(settings.seeds)
    own_id = node_ids.get(settings.address.name)
    if own_id is None:
        raise NodeRejected(
            f"this node is {settings.address.name}, which is not among the seed nodes {sorted(node_ids)}: use the "
            "address exactly as it appears in seed_nodes; to add a node to a running cluster, start it with "
            "iotdb add"
        )
    if len(node_ids) < settings.replication // 2 + 1:
        raise NodeRejected(
            f"{len(node_ids)} seed nodes cannot hold a majority of default_replica_num={settings.replication} replicas"
        )

    others = {seed.name: seed for seed in settings.seeds if seed.name != settings.address.name}
    quorum = len(node_ids) // 2 + 1
    is_local = all(seed.host == settings.address.host for seed in settings.seeds)
    deadline_ms = world.clock.monotonic_ms() + settings.start_timeout_ms
    reported_ms = world.clock.monotonic_ms()
    while True:
        responses, failures = await poll_seeds(others, fetch_info)
        # A node that responds at the address of another seed counts as down, since it cannot speak for that seed.
        failures |= _wrong_responders(settings, responses)
        responses = {name: info for name, info in responses.items() if name not in failures}

        # Every response is checked before the quorum is: one seed may be the only one that remembers this node with
        # data. Starting empty, the node would have forgotten its votes and the entries that it acknowledged.
        for info in responses.values():
            _check_seed(settings, incarnation, info)
        if len(responses) + 1 >= quorum:
            missing = sorted(set(others) - set(responses))
            if missing:
                logger.warning("starting without %s: a quorum of the seed nodes is up", ", ".join(missing))
            return _initial_members(settings, node_ids, own_id, incarnation, responses)

        now_ms = world.clock.monotonic_ms()
        missing = sorted(set(others) - set(responses))
        reasons = "; ".join(failures[name] for name in missing)
        if now_ms >= deadline_ms:
            raise SystemFault(
                f"no quorum of the seed nodes within {settings.start_timeout_ms // 1000} s: no response from "
                f"{', '.join(missing)}; check the network and these nodes' logs ({reasons})"
            )

        up = f"{len(responses) + 1} of {len(node_ids)} are up"
        awaited = f"a quorum of the seed nodes ({up}); missing: {', '.join(missing)}"
        if not is_local:
            awaited += f" ({reasons})"
        report(awaited)
        if now_ms - reported_ms >= REPORT_MS:
            reported_ms = now_ms
            logger.info("waiting for %s%s", awaited, LOCAL_SEEDS_HINT if is_local else "")
        await asyncio.sleep(ROUND_MS / 1000)


async def poll_seeds(
    others: Mapping[str, NodeAddress], fetch_info: Callable[[NodeAddress], Awaitable[NodeInfo]]
) -> tuple[dict[str, NodeInfo], dict[str, str]]:
    """Ask all seeds at once. Return the responses, and why the others are missing, by name. Raises `NodeRejected`."""
    failures: dict[str, str] = {}
    results = await asyncio.gather(*(fetch_info(address) for address in others.values()), return_exceptions=True)
    responses: dict[str, NodeInfo] = {}
    for name, result in zip(others, results, strict=True):
        if isinstance(result, NodeInfo):
            responses[name] = result
        elif isinstance(result, CallerError):
            if result.code not in (Status.NO_CONNECTION, Status.TIME_OUT):
                raise NodeRejected(f"{name} responded: {result.message}")
            failures[name] = result.message
        else:
            raise result
    return responses, failures


def _wrong_responders(settings: Settings, responses: Mapping[str, NodeInfo]) -> dict[str, str]:
    """Return the seeds at whose address another node responds, each with a description. They count as down."""
    seeds = settings.bootstrap_values()["seed_nodes"]
    formed = [info for info in responses.values() if info.formed and info.agreement.get("seed_nodes") == seeds]
    wrong: dict[str, str] = {}
    for name, info in responses.items():
        if info.name != name and (info.formed or info.name in seeds):
            wrong[name] = f"{info.name} responds at the address of {name}"
        elif info.incarnations and any(_are_different_clusters(info, other) for other in formed):
            wrong[name] = f"{name} and another seed belong to different clusters"
    return wrong


def _are_different_clusters(first: NodeInfo, second: NodeInfo) -> bool:
    """Return whether two nodes have registered members of the same name, but no member in common."""
    shares_names = not first.incarnations.keys().isdisjoint(second.incarnations)
    return shares_names and set(first.incarnations.values()).isdisjoint(second.incarnations.values())


def _check_seed(settings: Settings, incarnation: int, info: NodeInfo) -> None:
    """Raise if a seed has different settings, or recorded this node with data that is now gone."""
    local = comparable_settings(settings, info.agreement)
    if not info.formed and local != settings.bootstrap_values():
        raise NodeRejected(
            f"{info.name} runs an older release, which partitions timestamps in {settings.timestamp_precision} "
            "differently: upgrade it before bootstrapping the cluster"
        )
    if not info.formed:  # any seed may become the first leader, whose password then applies
        local |= settings.password_agreement()
    mismatches = describe_differences(local, info.agreement)
    if mismatches:
        raise NodeRejected(f"the settings differ from those of {info.name}: {'; '.join(mismatches)}")
    recorded = info.incarnations.get(settings.address.name)
    if recorded is not None and recorded != incarnation:
        raise NodeRejected(
            f"{info.name} lists this node as a member that had data, but its disks are now empty. Restore its data "
            "directories: it must not start without them. If they are lost, replace the dead member with this node: "
            "iotdb add --replace NODE, using the node id that iotdb nodetool ring shows"
        )


def _initial_members(
    settings: Settings, node_ids: Mapping[str, int], own_id: int, incarnation: int, responses: Mapping[str, NodeInfo]
) -> InitialMembers:
    addresses = {node_ids[seed.name]: seed for seed in settings.seeds}
    incarnations = {own_id: incarnation}
    addresses[own_id] = settings.address
    for name, info in responses.items():
        addresses[node_ids[name]] = info.address
        incarnations[node_ids[name]] = info.incarnation
    return InitialMembers(own_id, addresses, incarnations)
