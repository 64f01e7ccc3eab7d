"""An index from the tag values of a table to its devices; see docs/design/schema.md."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress
from zlib import crc32

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.schema.device_index import DeviceIndex
from iotdb_cluster.schema.device_patterns import ANY_NODE, DevicePattern

TAG_INDEX_BYTES_MAX = 64 * MIB  # for all tags of a table, per GiB of the node
BUCKETS = tunable(4_096, tests=(3,))
BUCKET_CHARS_MAX = tunable(256 * KIB, tests=(40,))  # adding a device copies its bucket
BUILD_STEP_PAGES = tunable(3, tests=(1,))  # pages of the `DeviceIndex`, which take about 2 ms
_STRING_BYTES = 49

type TagNodes = Mapping[int, Collection[str]]
"""The path nodes that some tags may have, by the position of the tag. Position 0 is directly below the database."""


def with_nodes(paths: Iterable[str], level: int, nodes: Collection[str]) -> list[bool]:
    """Return for each unquoted path whether it has one of the nodes at this level."""
    return [len(parts := path.split(".", level + 1)) > level and parts[level] in nodes for path in paths]


class _TagBuckets:
    """The paths of the devices below their database, in buckets by the hash of one tag's node.

    A bucket is one string with a line per device, or None if it has become too long. Lines are only ever added, so
    other threads can read them, and a line may stand for a device that has been deleted.
    """

    def __init__(self, position: int) -> None:
        self.position = position
        self.buckets: list[str | None] = [""] * BUCKETS
        self.size_bytes = (8 + _STRING_BYTES) * BUCKETS
        self.added_devices = 0
        self.added_chars = 0
        self.removed_devices = 0
        self.next_path: str | None = ""  # the build continues at this device; None once it is complete
        self.first_version = 0  # of the schema, when the build was complete

    def number_of(self, node: str) -> int:
        return crc32(node.encode()) % len(self.buckets)

    def add(self, paths: Sequence[str], skipped_chars: int) -> None:
        position, lines = self.position, defaultdict[int, list[str]](list)
        for path in paths:
            nodes = (line := path[skipped_chars:]).split(".", position + 1)
            if len(nodes) > position:
                lines[self.number_of(nodes[position])].append(line)
        self.added_devices += len(paths)
        self.added_chars += sum(map(len, paths)) - (skipped_chars - 1) * len(paths)
        for number, added in lines.items():
            if (old := self.buckets[number]) is not None:
                new = "\n".join([old, *added])
                is_kept = len(new) <= BUCKET_CHARS_MAX
                self.buckets[number] = new if is_kept else None
                self.size_bytes += (len(new) if is_kept else 0) - len(old)

    def estimate_lines(self, nodes: Collection[str]) -> int | None:
        """Return about how many lines a search for these nodes reads, or None if one of their buckets is too long."""
        buckets = [self.buckets[self.number_of(node)] for node in nodes]
        if None in buckets:
            return None
        return sum(map(len, filter(None, buckets))) * self.added_devices // max(1, self.added_chars)

    def search(self, nodes: Collection[str]) -> list[str] | None:
        """Return lines that include all with these nodes, or None if one of their buckets is too long."""
        lines = []
        for node in nodes:
            if (bucket := self.buckets[self.number_of(node)]) is None:
                return None
            lines += [line for line in bucket.split("\n") if node in line]
        return lines


class TagIndex:
    """Finds the devices of one database by their tags. A schema shares it with its snapshots.

    It is a cache: each tag is indexed in steps while reads ask for it, and may be evicted. Only the thread that
    changes the schema may call `extend`, `add` and `count_removed`.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._tags: Cache[int, _TagBuckets] | None = None  # most databases never need it
        self._positions: set[int] = set()  # of the tags that have been asked for

    def extend(self, positions: Iterable[int], devices: DeviceIndex, version: int) -> None:
        """Take one step in building the first of these tags that is not completely indexed."""
        if self._tags is None:
            self._tags = Cache("tag_indexes", bytes_max=TAG_INDEX_BYTES_MAX, grows=True)
        for position in positions:
            tag = self._tags.get(position) or _TagBuckets(position)
            if tag.next_path is not None:
                end = devices.span_end(tag.next_path, BUILD_STEP_PAGES)
                pages = devices.scan(DevicePattern(self._database, (ANY_NODE,), True), (tag.next_path, end))
                tag.add([path for page in pages for path in page.paths], len(self._database) + 1)
                tag.first_version = version  # before other threads can see that it is complete
                tag.next_path = end
                self._positions.add(position)
                self._tags.put(position, tag, tag.size_bytes)
                return

    def add(self, paths: Sequence[str]) -> None:
        """Index new devices, except those that a running build has yet to reach."""
        for position in self._positions:
            if self._tags is not None and (tag := self._tags.peek(position)) is not None:
                reached = paths if (end := tag.next_path) is None else [path for path in paths if path < end]
                tag.add(reached, len(self._database) + 1)
                self._tags.put(position, tag, tag.size_bytes)

    def count_removed(self, count: int) -> None:
        """Record that devices were deleted, and discard each tag's index once a quarter of it may be outdated."""
        for position in self._positions:
            if self._tags is not None and (tag := self._tags.peek(position)) is not None:
                tag.removed_devices += count
                if 4 * tag.removed_devices > tag.added_devices:
                    self._tags.pop(position)

    def estimate_lines(self, nodes: TagNodes, version: int) -> tuple[int, int] | None:
        """Return about how many lines the cheapest search reads, and its tag's position; None if no tag can be used."""
        estimates = [
            (lines, position)
            for position, wanted in nodes.items()
            if (tag := self._complete(position, version)) and (lines := tag.estimate_lines(wanted)) is not None
        ]
        return min(estimates, default=None)

    def search(self, nodes: TagNodes, position: int, version: int) -> list[str] | None:
        """Return the sorted paths that have all these nodes, with those of deleted devices, from one tag's index.

        Returns None if that cannot be used any more.
        """
        tag = self._complete(position, version)
        if tag is None or (lines := tag.search(nodes[position])) is None:
            return None
        for level, wanted in nodes.items():
            lines = list(compress(lines, with_nodes(lines, level, wanted)))
        return [f"{self._database}.{line}" for line in sorted(dict.fromkeys(lines))]

    def _complete(self, position: int, version: int) -> _TagBuckets | None:
        """Return a tag's index if it has all devices of this version of the schema."""
        tag = None if self._tags is None else self._tags.peek(position)
        return tag if tag is not None and tag.next_path is None and tag.first_version <= version else None
