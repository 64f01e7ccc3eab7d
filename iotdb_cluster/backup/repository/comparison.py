"""Compares the sections of pinned groups with the base snapshot, reading only those that may have to change."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from msgspec import structs

from iotdb_cluster.backup.archive import ArchivedShard, pack, unpack
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.pinned_group import PinnedGroup
from iotdb_cluster.backup.repository.base_snapshot import BaseSnapshot
from iotdb_cluster.backup.repository.index import SectionEntry, SharedUse
from iotdb_cluster.backup.repository.reuse import BaseShards, DeadParts, ShardMatch
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.sections import SectionKey


@dataclass(eq=False, slots=True)
class SectionPlan:
    """How a new snapshot gets the pinned section `index` of a group: as an `unchanged` entry, or shard by shard.

    The matches of the shards are kept packed, so that a backup has only a few sections decoded at a time.
    """

    group: PinnedGroup
    index: int
    key: SectionKey
    digest: bytes
    unchanged: SectionEntry | None
    packed_matches: bytes = b""
    replaced: set[int] = field(default_factory=set)  # the positions of the matches whose substitutes have dead parts

    def matches(self) -> list[ShardMatch]:
        """Return the matches of a section that was compared. Blocks."""
        matches = unpack(self.packed_matches, list[ShardMatch])
        for position in self.replaced:
            matches[position] = structs.replace(matches[position], substitute=None)
        return matches


class Comparison:
    """One comparison of a capture with the base snapshot."""

    def __init__(self, world: World, base: BaseSnapshot, job: Job) -> None:
        self._world = world
        self._base = base
        self._job = job
        self._plans: list[SectionPlan] = []
        self._without_overwrites: set[ShardId] = set()

    async def run(self, groups: Sequence[PinnedGroup], database_ids: Collection[int]) -> list[SectionPlan]:
        """Return the plans for the sections of these databases."""
        await self._compare(await blocking(self._world, self._find_changed, groups, database_ids))

        # A shared file can span sections and groups, so a change elsewhere can leave an unchanged one with dead parts.
        # An unread section counts as one user of all its files, so one more round normally suffices.
        users = await blocking(self._world, self._users_of_dead_parts)
        while affected := await blocking(self._world, _unread, users):
            await self._compare(affected)
            users = await blocking(self._world, self._users_of_dead_parts)
        await blocking(self._world, _replace, users)
        return self._plans

    def _find_changed(self, groups: Sequence[PinnedGroup], database_ids: Collection[int]) -> list[SectionPlan]:
        for group in groups:
            for index, section in group.sections.items():
                if section.database_id in database_ids:
                    key = SectionKey(section.database_id, section.number)
                    unchanged = self._base.unchanged_section(key, section.digest)
                    self._plans.append(SectionPlan(group, index, key, section.digest, unchanged))
        return [plan for plan in self._plans if plan.unchanged is None]

    async def _compare(self, plans: Sequence[SectionPlan]) -> None:
        self._job.begin_phase("comparing with the repository", len(plans), "sections")
        by_key: dict[SectionKey, list[SectionPlan]] = {}
        indexes: dict[PinnedGroup, list[int]] = {}
        for plan in plans:
            plan.unchanged = None
            by_key.setdefault(plan.key, []).append(plan)
            indexes.setdefault(plan.group, []).append(plan.index)

        async def count_points(group: PinnedGroup) -> None:
            self._without_overwrites.update(await group.without_overwrites(indexes[group]))

        async def compare_key(key: SectionKey) -> None:
            stored = await blocking(self._world, self._stored_shards, key)
            for plan in by_key[key]:
                packed_shards = await plan.group.packed_shards(plan.index)
                plan.packed_matches = await blocking(self._world, self._match, stored, packed_shards)
                self._job.done += 1

        await for_each(indexes, count_points, len(indexes))
        await for_each(by_key, compare_key)

    def _stored_shards(self, key: SectionKey) -> BaseShards:
        sections = self._base.sections(key) if self._base.is_same_history else ()
        return BaseShards(map(self._base.read_section, sections), self._base.listing)

    def _match(self, stored: BaseShards, packed_shards: bytes) -> bytes:
        shards = sorted(unpack(packed_shards, list[ArchivedShard]), key=lambda shard: shard.id)
        return pack([stored.match(shard, self._without_overwrites) for shard in shards if shard.files])

    def _users_of_dead_parts(self) -> list[tuple[SectionPlan, int]]:
        """Return the sections, each with the position of a match or 0 if it is unread, that should be replaced."""
        dead_parts = DeadParts[tuple[SectionPlan, int]]()
        for plan in self._plans:
            if plan.unchanged:
                dead_parts.add((plan, 0), SharedUse.decode(plan.unchanged.shared_uses))
            else:
                for position, match in enumerate(plan.matches()):
                    dead_parts.add((plan, position), match.uses())
        return dead_parts.take_users_to_replace()


def _unread(users: Sequence[tuple[SectionPlan, int]]) -> list[SectionPlan]:
    return [plan for plan, _ in users if plan.unchanged]


def _replace(users: Sequence[tuple[SectionPlan, int]]) -> None:
    for plan, position in users:
        plan.replaced.add(position)
