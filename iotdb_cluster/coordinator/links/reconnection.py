"""Keeps a link connected, and its changes tracked while it is not. Importing this module loads Arrow."""

from __future__ import annotations

import asyncio
import logging
import math
from functools import reduce
from operator import or_

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import intersect, unite
from iotdb_cluster.coordinator.links.connection import CenterConnection, LinkSuperseded, TableRefused
from iotdb_cluster.coordinator.links.linked_table import tracked_table
from iotdb_cluster.coordinator.links.progress import LinkProgress
from iotdb_cluster.coordinator.links.sender import ROUND_MS, Sender
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.trackers import LinkTrackers
from iotdb_cluster.data.link_tracking import TableChanges
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.runtime.channels import ChannelError, Endpoint
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)

RETRY_MS_MIN = 250
RETRY_MS_MAX = 3_000
LASTING_RETRY_MS = 60_000
FINAL_FAILURES = 3  # in a row, after which waiting statements fail


async def run_link(services: LinkServices, progress: LinkProgress) -> None:
    """Send a link's changes, and connect again after each failure, until cancelled."""
    node = services.refreshing.node
    clock = node.world.clock
    trackers = LinkTrackers(node, progress.link.id)
    tracked_ms = -math.inf
    failures = 0
    while True:
        complete_round = progress.complete_round
        began_ms = clock.monotonic_ms()
        if progress.link.pause is None:
            await _send_until_failure(services, progress)
            is_fresh = progress.complete_round > complete_round or clock.monotonic_ms() - began_ms > LASTING_RETRY_MS
            failures = 1 if is_fresh else failures + 1
            if progress.is_error_lasting or failures >= FINAL_FAILURES:
                progress.error_round = progress.rounds
        if clock.monotonic_ms() - tracked_ms >= ROUND_MS and (failures > 1 or progress.link.pause is not None):
            tracked_ms = clock.monotonic_ms()
            await _track_offline(node, progress, trackers)
        if progress.link.pause is not None:
            await asyncio.sleep(ROUND_MS / 1000)
            continue
        await asyncio.sleep(min(RETRY_MS_MAX, RETRY_MS_MIN * 2 ** min(failures - 1, 8)) / 1000)
        pause = node.deadline(LASTING_RETRY_MS)
        while progress.is_error_lasting and not (progress.is_round_awaited or pause.passed):
            progress.wake.clear()
            await completes_within(progress.wake.wait(), max(1.0, pause.left_ms))


async def _send_until_failure(services: LinkServices, progress: LinkProgress) -> None:
    node = services.refreshing.node
    link = progress.link
    progress.rounds += 1
    message = None
    is_lasting = False
    try:
        endpoint = Endpoint(link.url, link.user, link.password or "", link.options.ca_file, link.options.proxy)
        channel = node.world.open_channel(endpoint)
        try:
            connection = CenterConnection(node, progress, channel)
            settle_ms = await connection.open()
            logger.info("link %s is connected to %s", link.name, link.url)
            progress.is_connected = True
            progress.error = None
            progress.is_error_lasting = False
            await Sender(services, progress, connection, settle_ms).run()
        finally:
            progress.is_connected = False
            await channel.close()
    except LinkSuperseded:
        logger.debug("link %s: its connection was superseded", link.name)
    except ChannelError as error:
        message = str(error)
        is_lasting = error.is_lasting
    except (CallerError, TableRefused) as error:
        message = error.message if isinstance(error, CallerError) else str(error)
    except InvariantViolation:
        raise
    except Exception as error:
        logger.exception("link %s failed", link.name)
        message = f"internal error: {error!r}"
        is_lasting = True
    if message is not None and message != progress.error:
        logger.warning("link %s is not connected: %s", link.name, message)
    progress.error = message
    progress.is_error_lasting = is_lasting


async def _track_offline(node: NodeContext, progress: LinkProgress, trackers: LinkTrackers) -> None:
    """Claim the changes, which also creates the trackers of new tables, and show them as unsent."""
    try:
        await node.meta.barrier(node.write_deadline())
        state = node.meta.state
        if (link := state.links.by_id(progress.link.id)) is None:
            return
        tables = linked_tables(state.tables, link)
        claims = await trackers.claim([tracked_table(state, link, table) for table in tables])
        for table in tables:
            claimed = (claim.tables.get(table.id, TableChanges()) for claim in claims.values())
            changes = reduce(or_, claimed, TableChanges())
            unsent = unite([changes.history, changes.changed])
            progress.table(table.id).unsent = intersect([unsent, ((link.options.since, INT64_MAX),)])
        if progress.complete_until_ms not in (None, link.complete_until_ms):
            command = commands.RecordLinkProgress(link.id, progress.complete_until_ms, None)
            await node.meta.propose(command, node.write_deadline())
    except CallerError as error:
        logger.info("link %s cannot read its trackers: %s", progress.link.name, error.message)
