"""Watches the alerts that have nothing to do, with one call to each data group for all of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import CHECK_TRACKERS, CheckTrackers
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.runtime.tasks import gather_all

logger = logging.getLogger(__name__)

CHECK_TIMEOUT_MS = 10_000


@dataclass(slots=True, eq=False)
class Rest:
    """The state of an alert that needs no round while the clock is within `times`, until the monotonic `due_ms`.

    Its trackers must keep their `claims`, by data group, and record no change. `holds` returns whether the meta state
    still allows it, which was so at the log index `checked`.
    """

    tracker: int
    claims: Mapping[int, tuple[int, int, int]]
    times: range
    due_ms: float
    holds: Callable[[], bool]
    checked: int = -1


async def ended_rests(node: NodeContext, rests: Sequence[Rest]) -> set[Rest]:
    """Return the rests that have ended. The others reflect all changes that preceded the call."""
    deadline, clock = node.deadline(CHECK_TIMEOUT_MS), node.world.clock

    async def changed_trackers(group: int) -> list[int]:
        request = CheckTrackers(group, {rest.tracker: rest.claims.get(group, (0, 0, 0)) for rest in rests})
        return await node.send_to_leader(group, CHECK_TRACKERS, request, deadline)

    try:
        responses = await gather_all(changed_trackers(group.id) for group in node.meta.state.groups)
        await node.meta.barrier(deadline)
    except CallerError as error:  # a round of each alert will report it
        logger.debug("cannot check the trackers of alerts: %s", error.message)
        return set(rests)

    changed, now_ms = set[int]().union(*responses), clock.monotonic_ms()
    now = from_ms(clock.wall_ms(), node.settings.timestamp_precision)
    ended = {rest for rest in rests if rest.tracker in changed or now not in rest.times or now_ms >= rest.due_ms}
    for rest in rests:
        if rest not in ended and rest.checked != node.meta.state.applied:
            rest.checked = node.meta.state.applied
            if not rest.holds():
                ended.add(rest)
            await asyncio.sleep(0)
    return ended
