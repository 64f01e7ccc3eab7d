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

from iotdb_cluster.cluster.config import NodeAddress, Settings, identifiers
from iotdb_cluster.cluster.transport.messages import NodeInfo
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import UNIT_KEY, counts_ms
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

ROUND_MS = 500  # interval between attempts to reach the seeds
REPORT_MS = 3_000  # interval between log lines that name the missing seeds


class Refused(SystemFault):
    """Raised if the cluster or another seed rejects this node. The process exits with code 3."""


class Removed(Refused):
    """Raised if this node was removed from the cluster."""


class OtherSettings(SystemFault):
    """Raised if the configuration contradicts what is fixed in the data directories. The process exits with code 4."""


def check_stored_settings(settings: Settings, stored: Mapping[str, Any]) -> None:
    """Raise `SettingsMismatch`, listing the differences, if the cluster was bootstrapped with other settings."""
    stored = {"slot_strategy": "hash", **stored}  # clusters that predate this setting lack it
    unit, in_ms = stored["timestamp_precision"], settings.partition_interval_ms
    names = {"partition_interval_ms": f"partition_interval (here in {unit})"}
    ours = {key: value for key, value in settings.fixed().items() if key != UNIT_KEY}  # follows from the precision
    is_short = counts_ms(stored) and stored["partition_interval_ms"] == in_ms
    ours["partition_interval_ms"] = in_ms if is_short else from_ms(in_ms, unit)
    unequal = [
        f"{names.get(key, key)} is {value!r} in the configuration and {stored[key]!r} in the cluster"
        for key, value in ours.items()
        if stored.get(key) != value and key != "replication"  # nodetool set-replication changes that one
    ]
    if unequal:
        raise OtherSettings(f"{'; '.join(unequal)}: restore the cluster's values; they cannot be changed")


@dataclass(frozen=True, slots=True)
class Founders:
    """The initial members by node id. Only those that responded have complete addresses and incarnations."""

    me: int
    addresses: Mapping[int, NodeAddress]
    incarnations: Mapping[int, int]


def agreement_with(settings: Settings, theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Return this node's bootstrap settings for comparison with a peer's.

    If the peer measures the partition interval as release 0.1 did (`meta/lengths.py`), so does the result.
    """
    mine, in_ms = settings.agreement(), settings.partition_interval_ms // 1000
    return {**mine, "partition_interval": in_ms} if theirs.get("partition_interval") == in_ms else mine


def differences(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> list[str]:
    """Return a message for each setting that differs between this node and a peer, with both values."""
    keys = sorted({*mine, *theirs})
    return [
        f"{key} is {mine.get(key)!r} on this node and {theirs.get(key)!r} on the other node"
        for key in keys
        if mine.get(key) != theirs.get(key)
    ]


async def agree_with_seeds(
    world: World,
    settings: Settings,
    incarnation: int,
    ask: Callable[[NodeAddress], Awaitable[NodeInfo]],
    report: Callable[[str], None] = lambda _: None,
) -> Founders:
    """Poll the other seeds until a quorum is up with the same settings. `report` receives what is still missing.

    Raises `NodeRejected`, or SystemFault after the start timeout.
    """
    places = identifiers(settings.seeds)
    me = places.get(settings.address.name)
    if me is None:
        raise Refused(
            f"this node is {settings.address.name}, which is not among the seed nodes {sorted(places)}: use the "
            "address exactly as it appears in seed_nodes; to add a node to a running cluster, start it with "
            "add-node.sh"
        )
    if len(places) < settings.replication // 2 + 1:
        raise Refused(
            f"{len(places)} seed nodes cannot hold a majority of default_replica_num={settings.replication} replicas"
        )
    others = {seed.name: seed for seed in settings.seeds if seed.name != settings.address.name}
    quorum = len(places) // 2 + 1
    deadline_ms = world.clock.monotonic_ms() + settings.start_timeout_ms
    reported_ms = world.clock.monotonic_ms()
    while True:
        answers = await _ask_all(others, ask)
        for info in answers.values():
            _compare(settings, incarnation, info)
        if len(answers) + 1 >= quorum:
            missing = sorted(set(others) - set(answers))
            if missing:
                logger.warning("starting without %s: a quorum of the seed nodes is up", ", ".join(missing))
            return _founders(settings, places, me, incarnation, answers)
        now_ms = world.clock.monotonic_ms()
        missing = sorted(set(others) - set(answers))
        if now_ms >= deadline_ms:
            raise SystemFault(
                f"no quorum of the seed nodes within {settings.start_timeout_ms // 1000} s: no response from "
                f"{', '.join(missing)}; check the network and these nodes' logs"
            )
        up = f"{len(answers) + 1} of {len(places)} are up"
        awaited = f"a quorum of the seed nodes ({up}); missing: {', '.join(missing)}"
        report(awaited)
        if now_ms - reported_ms >= REPORT_MS:
            reported_ms = now_ms
            logger.info("waiting for %s", awaited)
        await asyncio.sleep(ROUND_MS / 1000)


async def _ask_all(
    others: Mapping[str, NodeAddress], ask: Callable[[NodeAddress], Awaitable[NodeInfo]]
) -> dict[str, NodeInfo]:
    results = await asyncio.gather(*(ask(address) for address in others.values()), return_exceptions=True)
    answers: dict[str, NodeInfo] = {}
    for name, result in zip(others, results, strict=True):
        if isinstance(result, NodeInfo):
            answers[name] = result
        elif isinstance(result, CallerError):
            if result.code not in (Status.NO_CONNECTION, Status.TIME_OUT):
                raise Refused(f"{name} answers: {result.message}")
        else:
            raise result
    return answers


def _compare(settings: Settings, incarnation: int, info: NodeInfo) -> None:
    """Raise if a seed has different settings, or recorded this node with data that is now gone."""
    mine = agreement_with(settings, info.agreement)
    if not info.formed and mine != settings.agreement():
        raise Refused(
            f"{info.name} runs an older release, which partitions timestamps in {settings.timestamp_precision} "
            "differently: upgrade it before bootstrapping the cluster"
        )
    unequal = differences(mine, info.agreement)
    if unequal:
        raise Refused(f"the settings differ from those of {info.name}: {'; '.join(unequal)}")
    known = info.incarnations.get(settings.address.name)
    if known is not None and known != incarnation:
        raise Refused(
            f"{info.name} knows this node as a member that had data, but its disks are now empty. Restore its data "
            "directories: it must not start without them. If they are lost, replace the dead member with this node: "
            "add-node.sh --replace NODE, using the identifier that nodetool.sh ring shows"
        )


def _founders(
    settings: Settings, places: Mapping[str, int], me: int, incarnation: int, answers: Mapping[str, NodeInfo]
) -> Founders:
    addresses = {places[seed.name]: seed for seed in settings.seeds}
    incarnations = {me: incarnation}
    addresses[me] = settings.address
    for name, info in answers.items():
        addresses[places[name]] = info.address
        incarnations[places[name]] = info.incarnation
    return Founders(me, addresses, incarnations)
