"""Filters that restrict the series matched by a path pattern: by tag, name, type, template or privilege."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import msgspec

from iotdb_cluster.common.cache import cached
from iotdb_cluster.schema.device_patterns import DevicePattern, NamePattern, glob_nodes, split_series_pattern
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.series_declaration import Pairs, SeriesDeclaration

GRANTS_CACHED_MAX = 4_096  # parsed patterns of privileges

_parse_grant = cached("grants", GRANTS_CACHED_MAX)(Glob.parse)


class AliasMatching(IntEnum):
    """Determines when the last node of a pattern also matches a series by its alias."""

    NONE = 0
    WRITTEN = 1  # only if the node has no wildcard
    ALL = 2


class SeriesFilter(msgspec.Struct, frozen=True):
    """Conditions that a series must meet; empty fields impose none.

    * `tag`: a (key, value) pair. With `contains`, the value only has to be a substring.
    * `named`: a substring of the path.
    * `type`: the name of the client type.
    * `template`: the device template that the series comes from; "" for none and "*" for any.
    * `readable`: patterns of which one must match the path, or None if the user may read everything.
    """

    tag: tuple[str, str] | None = None
    contains: bool = False
    named: str = ""
    type: str = ""
    template: str | None = None
    aliases: AliasMatching = AliasMatching.WRITTEN
    readable: tuple[str, ...] | None = None

    def accepts_declaration(self, declaration: SeriesDeclaration) -> bool:
        """Return whether a series' declaration passes the filter's type and template conditions."""
        if self.template is not None:
            template = declaration.template or ""
            if template != self.template and not (template and self.template == "*"):
                return False
        return not self.type or self.type == declaration.client_type.name

    def accepts_tags(self, tags: Pairs) -> bool:
        """Return whether a series' tags pass the filter's tag condition."""
        if self.tag is None or self.tag in tags:
            return True
        return self.contains and any(key == self.tag[0] and self.tag[1] in value for key, value in tags)

    def is_readable(self, nodes: Sequence[str]) -> bool:
        """Return whether the user may read the path with these nodes."""
        return self.readable is None or any(_parse_grant(text).matches(nodes) for text in self.readable)

    def is_visible(self, nodes: Sequence[str]) -> bool:
        """Return whether the user may read anything at or below the path with these nodes."""
        return self.readable is None or any(_parse_grant(text).touches(nodes) for text in self.readable)

    def visible_indexes(self, paths: list[str]) -> Sequence[int]:
        """Return the ascending indexes of the sorted paths at or below which the user may read anything."""
        if self.readable is None:
            return range(len(paths))
        visible: set[int] = set()
        for text in self.readable:
            for pattern in _visible_nodes(text):
                visible.update(pattern.positions(paths))
            if len(visible) == len(paths):
                return range(len(paths))
        return sorted(visible)


NO_FILTER = SeriesFilter()


@cached("grants", GRANTS_CACHED_MAX)
def granted_series(text: str) -> tuple[DevicePattern, NamePattern]:
    """Split the path pattern of a read privilege into a device pattern and a measurement pattern."""
    return split_series_pattern(glob_nodes(_parse_grant(text)))


@cached("grants", GRANTS_CACHED_MAX)
def _visible_nodes(text: str) -> list[DevicePattern]:
    nodes = glob_nodes(_parse_grant(text))
    fixed = nodes.index(None) if None in nodes else len(nodes)
    ancestors = [DevicePattern.of(nodes[:length]) for length in range(1, fixed)]
    return [*ancestors, DevicePattern.of(nodes[:fixed], below=fixed < len(nodes))]
