"""Decides which shards a new snapshot shares with an earlier one of the same history.

Replicas have different files for the same points, and compaction replaces them. A shard is therefore compared by its
fingerprint. Equal points are not equal bytes, so a stored shard is replaced once compaction has erased values that it
still holds.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Iterator

import msgspec

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard
from iotdb_cluster.backup.dead_values import PendingErasures
from iotdb_cluster.backup.repository.index import IndexObject, SharedUse
from iotdb_cluster.backup.repository.layout import ObjectListing
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES
from iotdb_cluster.storage.shards.fingerprint import file_fingerprint, fingerprint_of


class ShardCopy(msgspec.Struct, frozen=True, array_like=True):
    """A pinned or stored shard, with what a backup needs of its manifest, so that it is parsed only once."""

    shard: ArchivedShard
    shared_bytes: dict[str, int]  # of its parts of shared files, by path
    is_without_overwrites: bool

    @classmethod
    def of(cls, shard: ArchivedShard, state: ManifestState, is_without_overwrites: bool) -> ShardCopy:
        shared_bytes: dict[str, int] = {}
        for info in state.files.values():
            if info.is_shared:
                shared_bytes[info.path] = shared_bytes.get(info.path, 0) + info.bytes
        return cls(shard, shared_bytes, is_without_overwrites)

    def pending_work(self, state: ManifestState) -> tuple[PendingErasures, bool]:
        """Return what remains to be erased from the files, and whether the shard has outgrown shared files."""
        is_outgrown = sum(self.shared_bytes.values()) > TIER_BYTES
        return PendingErasures.of(state, may_overwrite=not self.is_without_overwrites), is_outgrown


class ShardMatch(msgspec.Struct, frozen=True, array_like=True):
    """A pinned shard, and what the base snapshot has of it.

    `substitute` is a stored shard with other files that can stand for it, unless those have dead parts.
    `same_files` are the stored files that have the same writes in the same encoding, by the pinned file's path.
    """

    pinned: ShardCopy
    substitute: ShardCopy | None = None
    same_files: dict[str, ArchivedFile] = {}

    def uses(self) -> Iterator[SharedUse]:
        """Yield the uses of the base snapshot's shared files, if the shard is taken from it."""
        if self.substitute is not None:
            yield from SharedUse.of(self.substitute.shard, self.substitute.shared_bytes, is_replaceable=True)
        else:
            stored = msgspec.structs.replace(self.pinned.shard, files=self.same_files)
            shared_bytes = {path: size for path, size in self.pinned.shared_bytes.items() if path in self.same_files}
            yield from SharedUse.of(stored, shared_bytes, is_replaceable=False)


class BaseShards:
    """The shards of some stored sections. The methods block."""

    def __init__(self, sections: Iterable[IndexObject], listing: ObjectListing) -> None:
        self._listing = listing
        self._shards: dict[ShardId, ArchivedShard] = {}
        self._without_overwrites: set[ShardId] = set()
        for section in sections:
            self._shards.update((shard.id, shard) for shard in section.decoded_shards())
            self._without_overwrites.update(section.without_overwrites)

    def match(self, shard: ArchivedShard, without_overwrites: Container[ShardId]) -> ShardMatch:
        """Compare a pinned shard with the stored one. `without_overwrites` are pinned shards."""
        shard_id = shard.id
        state = shard.state()
        pinned = ShardCopy.of(shard, state, shard_id in without_overwrites)
        if (old := self._shards.get(shard_id)) is None:
            return ShardMatch(pinned)

        usable = {path: file for path, file in old.files.items() if self._listing.is_usable(file)}
        was_without_overwrites = shard_id in self._without_overwrites
        if (old.directory, old.manifest) == (shard.directory, shard.manifest):
            is_without_overwrites = pinned.is_without_overwrites or was_without_overwrites
            return ShardMatch(ShardCopy(shard, pinned.shared_bytes, is_without_overwrites), None, usable)

        old_state = old.state()
        stored = ShardCopy.of(old, old_state, was_without_overwrites)
        old_files = {file_fingerprint(shard_id, info): usable.get(info.path) for info in old_state.files.values()}
        same_files = {
            info.path: file
            for info in state.files.values()
            if (file := old_files.get(file_fingerprint(shard_id, info)))
        }
        can_stand_in = (
            len(usable) == len(old.files)
            and fingerprint_of(shard_id, old.directory, old_state) == fingerprint_of(shard_id, shard.directory, state)
            and stored.pending_work(old_state) <= pinned.pending_work(state)
        )
        return ShardMatch(pinned, stored if can_stand_in else None, same_files)


class DeadParts[UserT: Hashable]:
    """Finds the users of stored shared files that have a part which no shard of the new snapshot refers to.

    Such a part may hold values that have been deleted since. A user is a shard, or a section that has not been read.
    """

    def __init__(self) -> None:
        self._unused_bytes: dict[int, int] = {}  # by file
        self._users: dict[int, list[UserT]] = {}  # by file; only those that can do without it
        self._files: dict[UserT, list[int]] = {}

    def add(self, user: UserT, uses: Iterable[tuple[int, int, int, bool]]) -> None:
        """Record the `SharedUse`s of a user."""
        for key, file_bytes, used_bytes, is_replaceable in uses:
            self._unused_bytes[key] = self._unused_bytes.get(key, file_bytes) - used_bytes
            if is_replaceable:
                self._users.setdefault(key, []).append(user)
                self._files.setdefault(user, []).append(key)

    def take_users_to_replace(self) -> list[UserT]:
        """Return the users of files with dead parts. Replacing one leaves dead parts in its other files too."""
        replaced = []
        incomplete = [key for key, unused_bytes in self._unused_bytes.items() if unused_bytes]
        while incomplete:
            for user in self._users.pop(incomplete.pop(), ()):
                if user in self._files:
                    replaced.append(user)
                    incomplete += self._files.pop(user)
        return replaced
