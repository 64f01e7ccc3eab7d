"""Opens a node's identity and log at startup, and checks them against each other before any peer is contacted."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.log import (
    DurableLog,
    Identity,
    LogOptions,
    MissingDisk,
    StartHistory,
    advising_on_lost_files,
    describe_lost_end,
    open_identity,
    segment_numbers,
)
from iotdb_cluster.cluster.membership.bootstrap import NodeOutdated
from iotdb_cluster.cluster.replicas import promise_ms
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OwnDisk:
    """A node's identity, its record of earlier starts, and its recovered log, whose writer is not running yet."""

    identity: Identity
    history: StartHistory
    log: DurableLog


def open_own_disk(world: World, settings: Settings, on_fault: Callable[[BaseException], None]) -> OwnDisk:
    """Count this start and recover the log. Raises `NodeOutdated`, or SystemFault with advice if files are lost."""
    files = world.files
    if settings.accepts_log_loss:
        logger.warning("--accept-loss discards damaged data instead of reporting it: remove it before the next start")
    history = StartHistory(files, settings.system_path)
    has_segments = bool(segment_numbers(files, settings.wal_path))
    if settings.replaces and not has_segments:
        history.discard()
    if history.refusal and not settings.accepts_log_loss:
        raise NodeOutdated(history.refusal)
    spare = history.identity
    with advising_on_lost_files(spare.identifier if spare else 0):
        if spare is not None and not has_segments and not settings.accepts_log_loss:
            raise _missing_log(world, settings)
        identity = open_identity(
            files,
            settings.wal_path,
            settings.data_paths,
            world.random,
            promise_ms(settings),
            spare=spare,
            skips_starts=settings.accepts_log_loss,
        )
    with advising_on_lost_files(identity.identifier):
        if spare is not None and spare.incarnation != identity.incarnation:
            raise MissingDisk(f"{history.path} and {settings.wal_path} belong to different nodes")
        # The log is created before the identifier is stored.
        if identity.identifier and not has_segments and not settings.accepts_log_loss:
            raise _missing_log(world, settings)
        log = _open_log(world, settings, on_fault)
        if log.sequence < history.sequence and not settings.accepts_log_loss:
            log.abandon()
            raise CorruptData(describe_lost_end(settings.wal_path, log.sequence, history.sequence))
    return OwnDisk(identity, history, log)


def _missing_log(world: World, settings: Settings) -> SystemFault:
    text = f"{settings.wal_path}: this node's write-ahead log (segment-*.log) is missing"
    if world.files.exists(f"{settings.wal_path}/identity"):
        return CorruptData(f"{text}: the files were deleted")
    return MissingDisk(f"{text}: the directory was emptied, or its disk is not mounted")


def _open_log(world: World, settings: Settings, on_fault: Callable[[BaseException], None]) -> DurableLog:
    options = LogOptions(
        segment_bytes=settings.log_segment_bytes,
        cache_bytes_max=settings.log_cache_bytes,
        cache_entries_max=settings.log_memory_entries,
        accept_loss=settings.accept_loss,
    )
    log = DurableLog.open(
        world.files, settings.wal_path, world.random, options, workers=world.workers, on_fault=on_fault
    )
    log.syncs.now_ms = log.latency.now_ms = world.clock.monotonic_ms
    return log
