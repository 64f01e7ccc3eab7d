"""The meta state's record of the cluster's completed backups."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

RECORDED_BACKUPS_MAX = 256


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
    """

    def __init__(self, cluster_id: str = "", completed: Iterable[Any] = (), is_on_data_disk: bool = False) -> None:
        self.cluster_id = cluster_id
        self.completed = [CompletedBackup(*backup) for backup in completed]
        self.is_on_data_disk = is_on_data_disk

    @property
    def last(self) -> CompletedBackup | None:
        return self.completed[-1] if self.completed else None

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
        return [*dumped, True] if self.is_on_data_disk else dumped  # older releases must produce the same bytes
