"""A node's record of its own starts, against which it checks what its peers remember of it.

Each start has a random token, because a node that is put back from a copy counts the same start numbers again. The file
`starts` is in the system directory, so it also detects an older log directory, and holds a spare copy of the identity.
"""

from __future__ import annotations

from typing import Final

import msgspec

from iotdb_cluster.cluster.log.evidence_file import EvidenceFile
from iotdb_cluster.cluster.log.identity import Identity
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.runtime.world import FileSystem

STARTS_MAX: Final = 32  # positions in earlier starts are checked only by their batch number
_FILE: Final = "starts"


class _StoredStarts(msgspec.Struct, frozen=True):
    identity: Identity
    starts: tuple[LogPosition, ...]  # where each start began, oldest first
    sequence: int  # the log's last batch at the latest start or clean stop
    accepted_start: int = 0  # the latest start at which the operator accepted a loss
    refusal: str = ""  # why these directories must not be used again


class StartHistory:
    """The recent starts of this node. All methods that store something may raise OSError."""

    def __init__(self, files: FileSystem, directory: str) -> None:
        self._file = EvidenceFile(files, directory, _FILE, _StoredStarts)
        self._stored = self._file.read()

    @property
    def path(self) -> str:
        return self._file.path

    @property
    def identity(self) -> Identity | None:
        """The node's identity as of the latest recorded start."""
        return None if self._stored is None else self._stored.identity

    @property
    def sequence(self) -> int:
        """The number of a batch that the log is known to have had."""
        return 0 if self._stored is None else self._stored.sequence

    @property
    def refusal(self) -> str:
        """The reason why an earlier start was refused permanently, or an empty string."""
        return "" if self._stored is None else self._stored.refusal

    def discard(self) -> None:
        """Forget the recorded starts, because a new node takes over the directory."""
        self._stored = None

    def record_start(self, identity: Identity, token: int, sequence: int, *, accepts_loss: bool) -> LogPosition:
        """Store that this start begins with a log that ends at batch `sequence`, and return that position."""
        position = LogPosition(identity.incarnation, identity.start_number, token, sequence)
        before = self._stored or _StoredStarts(identity, (), 0)
        accepted_start = identity.start_number if accepts_loss else before.accepted_start
        self._stored = _StoredStarts(identity, (*before.starts, position)[-STARTS_MAX:], sequence, accepted_start)
        self._file.write(self._stored)
        return position

    def record_stop(self, sequence: int) -> None:
        """Store the number of the log's last batch."""
        self._update(sequence=sequence)

    def record_refusal(self, reason: str) -> None:
        """Store that these directories must not be used again, since the peer that proved it may be down next time."""
        self._update(refusal=reason)

    def _update(self, **changes: object) -> None:
        if self._stored is not None:
            self._stored = msgspec.structs.replace(self._stored, **changes)
            self._file.write(self._stored)

    def contradiction(self, seen: LogPosition) -> str:
        """Return how a position at which a peer saw this node is missing from its past, or an empty string."""
        if self._stored is None or seen.start < self._stored.accepted_start:
            return ""
        starts = self._stored.starts
        is_other_start = any(start.start == seen.start and start.token != seen.token for start in starts)
        if is_other_start or seen.start > starts[-1].start:
            return f"a start (number {seen.start}) that these directories do not know"
        following = next((start for start in starts if start.start > seen.start), None)
        if following is not None and following.sequence < seen.sequence:
            return f"batch {seen.sequence} of its log, which ended at batch {following.sequence} in these directories"
        return ""
