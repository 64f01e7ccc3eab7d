"""The meta state's record of the cluster's completed backups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

RECORDED_BACKUPS_MAX = 256


def suffix_of(snapshot_id: str) -> str:
    """Return the random part of a snapshot's id."""
    return snapshot_id.rpartition("-")[2]


class CompletedBackup(NamedTuple):
    """A successful backup, which began at `taken_ms`. `snapshot` is empty unless `location` is a repository."""

    taken_ms: int
    snapshot: str
    location: str
    bytes: int
    added_bytes: int


class BackupHistory:
    """The most recent backups, oldest first. `cluster_id` labels the cluster's snapshots, and is set by the first.

    `is_on_data_disk` says that the last backup shares a file system with the data of the node that wrote it.
    `begun` has the random suffixes of the ids of recent snapshots, which are recorded before anything is written.
    """

    def __init__(
        self,
        cluster_id: str = "",
        completed: Iterable[Any] = (),
        is_on_data_disk: bool = False,
        begun: Iterable[str] = (),
    ) -> None:
        self.cluster_id = cluster_id
        self.completed = [CompletedBackup(*backup) for backup in completed]
        self.is_on_data_disk = is_on_data_disk
        self.begun = list(begun)

    @property
    def last(self) -> CompletedBackup | None:
        return self.completed[-1] if self.completed else None

    def knows(self, snapshot_id: str) -> bool:
        """Return whether this cluster remembers that it has begun or completed a snapshot."""
        return suffix_of(snapshot_id) in self.begun or any(old.snapshot == snapshot_id for old in self.completed)

    def begin(self, suffixes: Sequence[str], cluster_id: str, *, is_new: bool) -> None:
        """Add or renew the suffixes of snapshots. At the limit, forget the oldest."""
        if is_new or not self.cluster_id:
            self.cluster_id = cluster_id
        self.begun = [*(old for old in self.begun if old not in suffixes), *suffixes][-RECORDED_BACKUPS_MAX:]

    def record(self, backup: CompletedBackup, cluster_id: str, *, is_on_data_disk: bool = False) -> None:
        """Add a backup. At the limit, forget the oldest backup that its location has superseded."""
        self.cluster_id = cluster_id
        self.is_on_data_disk = is_on_data_disk
        self.completed.append(backup)
        if len(self.completed) > RECORDED_BACKUPS_MAX:
            newest = set({old.location: old for old in self.completed if old.snapshot}.values())
            self.completed.remove(next((old for old in self.completed[:-1] if old not in newest), self.completed[0]))

    def dump(self) -> list[Any]:
        dumped = [self.cluster_id, [list(backup) for backup in self.completed]]
        if self.begun:
            return [*dumped, self.is_on_data_disk, self.begun]
        return [*dumped, True] if self.is_on_data_disk else dumped  # older releases must produce the same bytes
