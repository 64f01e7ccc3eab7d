"""Changes the manifests of several shards together. Those in the shared manifest need only one record."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.maintenance.jobs import JobStore
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import FileInfo


class ChangeResult(Protocol):
    """Where a job learns that a change is durable, and which file part it has added."""

    done: bool
    file: ShardFile | None


@dataclass(slots=True)
class ManifestChange:
    """An atomic change to a shard's manifest: added, removed and updated files, and a flushed memtable."""

    shard: Shard
    result: ChangeResult
    added: dict[int, FileInfo] = field(default_factory=dict)
    removed: list[int] = field(default_factory=list)
    flushed: Memtable | None = None
    updated: dict[int, FileInfo] = field(default_factory=dict)  # new entries of files that stay

    @property
    def entries(self) -> dict[int, FileInfo]:
        """The entries to write, by file number."""
        return self.added | self.updated


@contextmanager
def holding_all(locks: Sequence[threading.Lock]) -> Iterator[None]:
    """Hold all locks for the duration of a `with` block, acquiring them in the given order."""
    held = 0
    try:
        for lock in locks:
            lock.acquire()
            held += 1
        yield
    finally:
        for lock in locks[:held]:
            lock.release()


def publish_changes(store: JobStore, changes: Sequence[ManifestChange]) -> None:
    """Durably apply changes to the manifests, and set the result of each one that is durable. Skips dropped shards.

    A SystemFault can leave some of them applied. The job must complete those, or a retry would list their rows twice.
    """
    written = added_paths(changes)
    with store.shared.publishing, holding_all([change.shard.lock for change in changes]):
        changes = [change for change in changes if not change.shard.dropped]
        states = [change.shard.state_with(change.entries, change.removed, change.flushed) for change in changes]
        # A change that fails may still reach the disk, so its open part keeps the file until the next start.
        new_parts = [
            next((store.shared.open_part(change.shard.id, info) for info in change.added.values()), None)
            for change in changes
        ]
        shared_states = {
            change.shard.name: state
            for change, state in zip(changes, states, strict=True)
            if _needs_no_directory(change.shard, state)
        }
        if shared_states:
            store.shared.publish(shared_states)
        for change, state, part in zip(changes, states, new_parts, strict=True):
            shard = change.shard
            if shard.manifest is not None:
                if shard.name in shared_states:
                    shard.manifest.remove()  # it takes precedence, with its old files, until it is removed
                    shard.manifest = None
                else:
                    shard.manifest.edit(state, change.removed, list(change.entries))
                    store.shared.supersede(shard.name)
            shard.state = state
            change.result.file = part
            change.result.done = True

    # Releasing its last part removes a file, but one whose shards were all dropped meanwhile never had a part.
    for path in sorted(written - added_paths(changes)):
        store.discard(path)


def added_paths(changes: Sequence[ManifestChange]) -> set[str]:
    return {info.path for change in changes for info in change.added.values()}


def _needs_no_directory(shard: Shard, state: ManifestState) -> bool:
    """Return whether a shard's state can live in the shared manifest. The next start removes its directory."""
    if shard.manifest is None:
        return True
    return shard.adopted_index is None and state.has_only_parts
