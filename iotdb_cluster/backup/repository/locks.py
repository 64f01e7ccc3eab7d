"""Locks that keep a prune apart from all other jobs on a repository, on any node of any cluster.

A job writes its lock once and then lists the others, so at least one of two conflicting jobs sees the other. A lock
whose heartbeat stops is deleted by the job that waits for it. Safety does not depend on that timeout or on clocks: a
holder checks that its lock still exists before its result takes effect.

A listing without the job's own lock proves nothing, so the job waits until it has one that is recent enough.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.runtime.tasks import cancel_and_wait

logger = logging.getLogger(__name__)

LOCKS, HEARTBEATS = "locks", "heartbeats"
HEARTBEAT_S, STALE_S, WAIT_S_MAX = 4, 30, 3_600
RELEASE_S_MAX = 10  # a job that has ended does not wait for the end of an outage
_LOCK_NAME = re.compile(r"[a-z]+-[0-9a-f]+-[0-9a-f]+")  # the job's name, the holder, and a random number


def check_lock(repository: Repository, lock: str) -> None:
    """Raise CallerError unless a lock has been held without interruption. Blocks."""
    if repository.store.durable_size(LOCKS, lock) is None:
        text = f"the lock on {repository.location} was lost, because this job stalled for {STALE_S} s: run it again"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)


@asynccontextmanager
async def locked(repository: Repository, holder: int, job: Job, *, read_only: bool = False) -> AsyncIterator[str]:
    """Hold a lock for a job, and yield its name. `holder` identifies a node, which runs one job at a time.

    A prune is refused while another job runs; other jobs wait for a prune. A `read_only` job runs without a lock if it
    cannot write one.
    """
    world = repository.world
    lock = f"{job.name}-{holder:x}-{world.random.getrandbits(64):x}"
    try:
        await blocking(world, repository.store.put, LOCKS, lock, b"")
    except OSError as error:
        if not read_only:
            raise
        logger.warning("reading %s without a lock: %s", repository.location, error)
        lock = ""
    if not lock:
        yield lock
        return
    heartbeat = asyncio.ensure_future(_send_heartbeats(repository, lock))
    try:
        await _wait_for_conflicts(repository, lock, job)
        yield lock
    finally:
        await cancel_and_wait(heartbeat)
        try:
            async with asyncio.timeout(RELEASE_S_MAX):
                await blocking(world, _remove, repository, lock)
        except OSError as error:
            logger.warning("cannot release the lock on %s; it will expire: %r", repository.location, error)


async def _send_heartbeats(repository: Repository, lock: str) -> None:
    for number in count():
        await asyncio.sleep(HEARTBEAT_S)
        try:
            await blocking(repository.world, repository.store.put, HEARTBEATS, lock, b"%d" % number)
        except OSError as error:
            logger.warning("cannot renew the lock on %s: %s", repository.location, error)


async def _wait_for_conflicts(repository: Repository, lock: str, job: Job) -> None:
    observed: dict[str, tuple[bytes, int]] = {}  # each lock's heartbeat, and the second at which it was first seen
    for second in range(WAIT_S_MAX):
        conflicts, is_listed = await blocking(repository.world, _conflicts, repository, lock)
        if not conflicts and is_listed:
            return
        if not conflicts and second >= STALE_S:
            if job.name != "prune":  # it destroys nothing, and no prune runs on such a store
                return
            text = f"nothing was pruned, because {repository.location} has not listed a new file within {STALE_S} s"
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"{text}: check its server, and any proxy or cache")
        # This waits while the store refuses writes. That time must not count, because no heartbeat can get through.
        await blocking(repository.world, repository.store.put, HEARTBEATS, lock, b"waiting %d" % second)
        for other, heartbeat in conflicts.items():
            previous, since = observed.setdefault(other, (heartbeat, second))
            if heartbeat and heartbeat != previous:
                if job.name == "prune":
                    raise _busy(repository, other.partition("-")[0])
                observed[other] = heartbeat, second
            elif second - since >= STALE_S:
                logger.warning("removing the stale lock %s of %s", other, repository.location)
                await blocking(repository.world, _remove, repository, other)
        job.begin_phase("waiting for the lock of another job", max(STALE_S, second), "seconds")
        job.done = second
        await asyncio.sleep(1)
    raise _busy(repository, "job")


def _busy(repository: Repository, job_name: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, f"a {job_name} is using {repository.location}: try again later")


def is_busy_error(text: str) -> bool:
    """Return whether a job has failed only because another one was using its repository."""
    return re.fullmatch(r"a \w+ is using .+: try again later", text) is not None


def _conflicts(repository: Repository, lock: str) -> tuple[dict[str, bytes], bool]:
    """Return the heartbeat of each conflicting lock, and whether `lock` itself is listed.

    Those that this node has left behind are removed at once.
    """
    listed = list(filter(_LOCK_NAME.fullmatch, repository.store.names(LOCKS)))
    (job_name, holder, _), heartbeats = lock.split("-"), {}
    for other in listed:
        other_job_name, other_holder, _ = other.split("-")
        if other == lock or "prune" not in (job_name, other_job_name):
            continue
        if other_holder == holder:
            _remove(repository, other)
            continue
        try:
            heartbeats[other] = repository.store.get(HEARTBEATS, other)
        except FileNotFoundError:
            heartbeats[other] = b""
    return heartbeats, lock in listed


def _remove(repository: Repository, lock: str) -> None:
    repository.store.delete(HEARTBEATS, lock)
    repository.store.delete(LOCKS, lock)
