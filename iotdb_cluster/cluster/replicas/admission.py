"""Admission control: rejects inserts if memory or disk space is low, always before they are proposed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import INSERTS, decode_header, has_points
from iotdb_cluster.runtime.world import World

RETRY_MS = 50  # interval between attempts of a write that waits for admission
WAIT_MS_MAX = 10_000  # a write is rejected after waiting this long (max_waiting_time_when_insert_blocked)
DISK_POLL_MS = 500
APPEND_SLACK_BYTES = 64 * KIB  # free space beyond an entry's size that a full follower needs to accept it
DISK_FULL_ADVICE = "inserts are refused until there is more space"

logger = logging.getLogger(__name__)


class MemtablesFull(CallerError):
    """The memtables are full; a flush will free memory soon."""


class TooManyUncommitted(CallerError):
    """The group has too many uncommitted entries."""


class DiskSpaceLow(CallerError):
    """This node is low on disk space; a member with enough space is about to take over the group."""


class DiskSpace:
    """The free space on a node's disks, polled twice a second at most."""

    def __init__(self, world: World, settings: Settings, log_lacks_spares: Callable[[], bool]) -> None:
        self._world = world
        self._log_lacks_spares = log_lacks_spares
        self._paths = tuple(dict.fromkeys((settings.data_paths[0], settings.wal_path)))
        self._polled_ms = -1e18
        self._free = 1 << 62

    @property
    def free_bytes(self) -> int:
        """The least free space of the data and log directories; 0 while the log lacks its spare segments.

        If the system call fails, the last known value is kept: a write to that disk will report the failure.
        """
        now = self._world.clock.monotonic_ms()
        if now - self._polled_ms > DISK_POLL_MS:
            self._polled_ms = now
            try:
                self._free = min(self._world.files.free_bytes(path) for path in self._paths)
            except OSError as error:
                logger.warning("the free disk space cannot be determined: %s", error)
        return 0 if self._log_lacks_spares() else self._free


@dataclass(eq=False, repr=False)
class AdmissionControl:
    """Rejects inserts with status 413 if memory or disk space is low. Other entries may use the reserve.

    `free_bytes(node)` is the free disk space that a node reported last (`Gossip.free_bytes`). `stores_view(id)`
    returns whether a database stores a materialized view. Views may use half of the reserve, because they must read
    their sources before a shorter TTL can free space.
    """

    _settings: Settings
    _memtables: BudgetAccount
    _local_node: int
    _free_bytes: Callable[[int], int | None]
    _stores_view: Callable[[int], bool] = lambda _: False

    async def admit(self, payload: bytes, group: RaftGroup, deadline: Deadline) -> None:
        """Wait until an entry may be proposed, or raise CallerError (413).

        Waits up to `WAIT_MS_MAX` for free memory, for commits, or for another member to take over.
        """
        until = deadline.within(WAIT_MS_MAX)
        while True:
            try:
                self.check_now(payload, group)
                return
            except (MemtablesFull, DiskSpaceLow, TooManyUncommitted) as refusal:
                if until.left_ms <= RETRY_MS or not group.leads:
                    # Raise the base class, as a remote caller would see it: callers distinguish errors by class.
                    raise CallerError(refusal.code, refusal.message) from None
            await asyncio.sleep(RETRY_MS / 1000)

    def check_now(self, payload: bytes, group: RaftGroup) -> None:
        """Check that an entry may be proposed immediately, or raise CallerError (413)."""
        self.check(payload, group.voter_nodes())
        self._check_uncommitted(group)

    def check(self, payload: bytes, voters: Sequence[int]) -> None:
        """Check that memory and the voters' disks can hold an entry's points, or raise CallerError (413)."""
        kind, header = decode_header(payload)
        if kind in INSERTS:
            self._check_points(len(payload), voters, header.database_id)
        elif kind is EntryKind.STAGE_ROWS:
            self._check_points(len(payload), voters)
        elif kind is EntryKind.CHANGE_ROWS:  # may use the disk reserve, because deletes wait for committed steps
            self._check_points(len(payload), ())

    def check_insert(self, size: int, group: RaftGroup) -> None:
        """Check that an insert of `size` bytes may be proposed immediately, or raise CallerError (413)."""
        self._check_points(size, group.voter_nodes())
        self._check_uncommitted(group)

    def _check_points(self, size: int, voters: Sequence[int], database_id: int | None = None) -> None:
        used = self._memtables.measure()
        if not self._memtables.fits(used + size):
            allowed = self._memtables.allowed_bytes
            is_short = allowed < self._memtables.limit()
            cause = "the node is near node_memory_mb" if is_short else "writes are faster than flushes"
            raise MemtablesFull(
                Status.WRITE_PROCESS_REJECT,
                f"memtables use {used // MIB} of {allowed // MIB} MiB, because {cause}: try again",
            )
        full_nodes = [node for node in voters if self.lacks_space(node)]
        if full_nodes and database_id is not None and self._stores_view(database_id):
            half_reserve = self._settings.disk_free_min_bytes // 2
            full_nodes = [node for node in full_nodes if (self._free_bytes(node) or 0) < half_reserve]
        if not full_nodes:
            return
        reserve_mib = self._settings.disk_free_min_bytes // MIB
        reason = f"{self._describe_free_space(full_nodes)}, {reserve_mib} MiB are kept in reserve: "
        if 2 * (len(voters) - len(full_nodes)) <= len(voters):
            raise CallerError(Status.WRITE_PROCESS_REJECT, reason + DISK_FULL_ADVICE)
        if self._local_node in full_nodes:
            raise DiskSpaceLow(Status.WRITE_PROCESS_REJECT, reason + "leadership is moving to another node, try again")

    def _check_uncommitted(self, group: RaftGroup) -> None:
        waiting = group.raw.last_index - group.raw.commit
        if waiting >= self._settings.uncommitted_entries_max:
            raise TooManyUncommitted(
                Status.WRITE_PROCESS_REJECT, f"group {group.id} has {waiting} uncommitted entries: try again"
            )

    def lacks_space(self, node: int) -> bool:
        """Return whether a node last reported less free disk space than the reserve."""
        free = self._free_bytes(node)
        return free is not None and free < self._settings.disk_free_min_bytes

    def declines_appends(self, group: RaftGroup, payloads: Sequence[bytes]) -> bool:
        """Return whether this follower rejects entries because its disk is nearly full and a majority has space.

        It does so once half of the reserve is used; the other half is for entries that need this node for a majority.
        Entries without points are still accepted if they fit, because deletes and drops are what frees space.
        """
        free = self._free_bytes(self._local_node)
        if free is None or 2 * free >= self._settings.disk_free_min_bytes:
            return False
        if sum(map(len, payloads)) + APPEND_SLACK_BYTES <= free and not any(map(has_points, payloads)):
            return False
        voters = group.voter_nodes()
        return 2 * sum(node != self._local_node and not self.lacks_space(node) for node in voters) > len(voters)

    def _describe_free_space(self, nodes: Sequence[int]) -> str:
        free_by_node = [(node, self._free_bytes(node)) for node in sorted(nodes)]
        return ", ".join(
            f"the disk of node {node} has {free // MIB} MiB free" for node, free in free_by_node if free is not None
        )
