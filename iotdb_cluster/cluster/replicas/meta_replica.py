"""Adapts the meta group's state machine to the driver, and keeps its checkpoints.

A checkpoint is one file, `meta-<index>.ckpt`: magic, version, CRC32C, then a packed header (index, term, members) and
the dumped state. A worker stages a received snapshot as such a file before Raft sees its message. The file takes effect
once the log has its `InstallRecord` record.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from iotdb_cluster.cluster.log import ReplicaLog
from iotdb_cluster.cluster.multiraft import ApplyOutcome
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import APPLY_BYTES_MAX
from iotdb_cluster.common.packing import ChecksumEnvelope, pack, unpack
from iotdb_cluster.compat.meta_errors import reworded
from iotdb_cluster.meta import MetaState
from iotdb_cluster.raft import ConfState, Entries, EntryType, LogView, RaftSnapshot, SnapshotNotReady
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import FileSystem, make_durable_directories, read_file, replace_file

logger = logging.getLogger(__name__)

CHECKPOINT_ENTRIES = 1_000  # entries between checkpoints, which bounds the replay at startup
USERS_PER_ENTRY = 10  # a checkpoint has all users, so with many of them it waits for more entries
KEPT_ENTRIES = 1_000  # entries before a checkpoint that stay in the log, for members that lag a little
_ENVELOPE = ChecksumEnvelope("a checkpoint", b"METACKP", 1)


class MetaMachine:
    """Applies the meta group's entries to a `MetaState`, and calls `on_change()` after each batch."""

    def __init__(self, files: FileSystem, directory: str, on_change: Callable[[], None]) -> None:
        self._files = files
        self._directory = directory
        self._on_change = on_change
        self.state = MetaState()
        self.index = 0
        self.term = 0
        self.members = ConfState()  # as of `index`, or as of `members_index` while that is higher
        self.members_index = 0
        self.checkpointed = 0
        self.checkpoint_requested = False
        self.checkpoints_written = 0  # by this process
        self._received: tuple[int, int, MetaState] | None = None  # index, term and state of a staged snapshot

    async def state_at_end_of(self, log: ReplicaLog) -> MetaState:
        """Return a separate state with the whole log applied. After a restart, the commit index is unknown."""
        machine = MetaMachine(self._files, self._directory, lambda: None)
        machine.recover(log)
        while machine.index < log.last_index():
            machine.apply(log.read(machine.index + 1, log.last_index() + 1, APPLY_BYTES_MAX))
            await next_turn()
            if machine.index < log.first_index() - 1:  # the log was compacted in the meantime
                machine.recover(log)
        return machine.state

    # --- applying -----------------------------------------------------------------------------------------------------

    def apply(self, entries: Entries) -> list[ApplyOutcome]:
        outcomes = []
        for offset, (kind, data) in enumerate(zip(entries.kinds, entries.data, strict=True)):
            payload = data if kind == EntryType.NORMAL else b""
            result = self.state.apply(entries.first + offset, payload)
            outcomes.append(ApplyOutcome(result.value, reworded(result.error)))
        self.index, self.term = entries.last, entries.terms[-1]
        self._on_change()
        return outcomes

    def configured(self, configuration: ConfState, index: int) -> None:
        self.members, self.members_index = configuration, index

    @property
    def members_known(self) -> bool:
        """Whether the members as of `index` are known: not while the log is replayed after a restart."""
        return self.index >= self.members_index

    # --- checkpoints --------------------------------------------------------------------------------------------------

    @property
    def checkpoint_due(self) -> bool:
        """Whether a checkpoint should be written now. Always false while the members are unknown."""
        entries = max(CHECKPOINT_ENTRIES, self.state.auth.user_count // USERS_PER_ENTRY)
        due = self.checkpoint_requested or self.index - self.checkpointed >= entries
        return due and self.members_known

    @property
    def compactable_index(self) -> int:
        """The highest index up to which the meta group's log may be compacted."""
        return max(0, self.checkpointed - KEPT_ENTRIES)

    def snapshot(self) -> RaftSnapshot:
        """Return a snapshot of the current state. Raises SnapshotNotReady while the members are unknown."""
        if not self.members_known:
            raise SnapshotNotReady(
                f"the meta group is replayed to {self.index}, its members are known as of {self.members_index}"
            )
        return RaftSnapshot(self.index, self.term, self.members, self.state.dump())

    def write_checkpoint(self, snapshot: RaftSnapshot) -> None:
        """Write a checkpoint file. Runs on a worker, and may raise OSError."""
        self._write(snapshot)

    def remove_older_checkpoints(self, index: int) -> None:
        """Durably remove the files, also unfinished ones, before a checkpoint in effect. Raises OSError. Blocks."""
        for name in self._files.list(self._directory):
            if name.startswith("meta-") and int(name[5:25]) < index:
                with suppress(FileNotFoundError):  # another worker writes a checkpoint
                    self._files.remove(f"{self._directory}/{name}")
        self._files.sync_directory(self._directory)

    def verify_checkpoint(self) -> int:
        """Read the checkpoint in effect from the disk, and return its size. Raises CorruptData or OSError. Blocks."""
        if not (index := self.checkpointed):
            return 0
        self._files.drop_cache(self._checkpoint_path(index))
        snapshot = self._read(index)
        if snapshot.index != index:
            raise CorruptData(f"{self._checkpoint_path(index)}: is outdated: it ends at entry {snapshot.index}")
        return len(snapshot.data)

    def receive(self, snapshot: RaftSnapshot) -> None:
        """Stage a received snapshot, which takes effect once the log has its `InstallRecord` record.

        Runs on a worker, and may raise OSError.
        """
        self._write(snapshot)
        self._received = snapshot.index, snapshot.term, MetaState.load(snapshot.data)

    def has_staged(self, snapshot: RaftSnapshot) -> bool:
        """Return whether this snapshot has been received and written to disk."""
        return self._received is not None and self._received[:2] == (snapshot.index, snapshot.term)

    def require_staged(self, snapshot: RaftSnapshot) -> None:
        check(self.has_staged(snapshot), "meta: snapshot %d is not staged", snapshot.index)

    def install(self, snapshot: RaftSnapshot) -> None:
        received = self._received
        if received is not None and received[:2] == (snapshot.index, snapshot.term):
            self.state = received[2]
        else:
            self.state = MetaState.load(snapshot.data)
        if received is not None and received[0] <= snapshot.index:
            self._received = None
        self.index, self.term = snapshot.index, snapshot.term
        self.configured(snapshot.conf_state, snapshot.index)
        self.checkpointed = snapshot.index
        self._on_change()

    def recover(self, log: LogView) -> None:
        """Load the newest checkpoint from which the log can be replayed. Raises CorruptData if there is a gap.

        A staged snapshot without its `InstallRecord` record is ignored. Its index is either beyond the end of the log,
        or that of an entry with another term. A corrupt checkpoint is skipped, since the log may reach an earlier one.
        """
        first, last = log.first_index(), log.last_index()
        for index in sorted(self._checkpoint_indexes(), reverse=True):
            if first - 1 <= index <= max(last, first - 1):
                try:
                    snapshot = self._read(index)
                except CorruptData as error:
                    logger.warning("ignoring a checkpoint of the meta group: %s", error)
                    continue
                if (snapshot.index, snapshot.term) == (index, log.term(index)):
                    self._files.sync_directory(self._directory)  # its writer may have died right after the rename
                    self.install(snapshot)
                    return
        self.index = first - 1
        if self.index > 1:
            raise CorruptData(
                f"{self._directory}: the meta log begins at {first}, no intact checkpoint reaches it: "
                f"{self._checkpoint_indexes()}"
            )

    def _checkpoint_path(self, index: int) -> str:
        return f"{self._directory}/meta-{index:020d}.ckpt"

    def _checkpoint_indexes(self) -> list[int]:
        names = self._files.list(self._directory)
        return [int(name[5:25]) for name in names if name.startswith("meta-") and name.endswith(".ckpt")]

    def _write(self, snapshot: RaftSnapshot) -> None:
        members = snapshot.conf_state
        head = {
            "index": snapshot.index,
            "term": snapshot.term,
            "voters": list(members.voters),
            "learners": list(members.learners),
            "voters_outgoing": list(members.voters_outgoing),
            "learners_next": list(members.learners_next),
            "auto_leave": members.auto_leave,
        }
        make_durable_directories(self._files, self._directory)
        replace_file(self._files, self._checkpoint_path(snapshot.index), _ENVELOPE.seal(pack(head, [snapshot.data])))
        for index in self._checkpoint_indexes():
            # Keep the checkpoint in effect until another replaces it, and newer ones, which are staged snapshots.
            if index < self.checkpointed and index != snapshot.index:
                with suppress(FileNotFoundError):  # another worker stages a received snapshot
                    self._files.remove(self._checkpoint_path(index))

    def _read(self, index: int) -> RaftSnapshot:
        path = self._checkpoint_path(index)
        head, buffers = unpack(_ENVELOPE.open(read_file(self._files, path), path)[1])
        members = ConfState(
            tuple(head["voters"]),
            tuple(head["learners"]),
            tuple(head["voters_outgoing"]),
            tuple(head["learners_next"]),
            bool(head["auto_leave"]),
        )
        return RaftSnapshot(int(head["index"]), int(head["term"]), members, bytes(buffers[0]))
