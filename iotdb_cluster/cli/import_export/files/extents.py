"""Upper bounds of what an input writes, which planning knows without converting the input."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from iotdb_cluster.common.columns import Int64Array


class TimeSpan(NamedTuple):
    """A range of times that includes both ends."""

    low: int
    high: int

    def union(self, other: TimeSpan | None) -> TimeSpan:
        return self if other is None else TimeSpan(min(self.low, other.low), max(self.high, other.high))

    def intersection(self, other: TimeSpan | None) -> TimeSpan | None:
        if other is None or max(self.low, other.low) > min(self.high, other.high):
            return None
        return TimeSpan(max(self.low, other.low), min(self.high, other.high))


def extend_span[Key](spans: dict[Key, TimeSpan], key: Key, span: TimeSpan) -> None:
    spans[key] = span.union(spans.get(key))


def covering_span(spans: Collection[TimeSpan]) -> TimeSpan:
    return TimeSpan(min(span.low for span in spans), max(span.high for span in spans))


class TableExtent(NamedTuple):
    """The rows that an input may write to a table. The tag value "" also stands for null."""

    database: str
    table: str
    span: TimeSpan
    tag_values: Callable[[str], Collection[str] | None]  # by the tag's name; None if it may have any value
    device_span: Callable[[Mapping[str, str]], TimeSpan | None]  # by a device's tags; None if it gets no row
    columns: Collection[str] | None = None  # None if they are not known
    times: Callable[[], Int64Array | None] = lambda: None  # of all rows, sorted, if they are known

    @classmethod
    def of_values(cls, database: str, table: str, span: TimeSpan, values: Collection[str] | None) -> TableExtent:
        """Return the extent of rows whose tags, whatever their names, have these values."""
        known = None if values is None else {*values, ""}

        def device_span(tags: Mapping[str, str]) -> TimeSpan | None:
            return span if known is None or known.issuperset(tags.values()) else None

        return cls(database, table, span, lambda _: known, device_span)


class TreeExtent(NamedTuple):
    """The points that an input may write to the tree.

    If listing the devices takes a pass over the input, `subtree` has a path above all of them, and their times.
    """

    device_spans: Callable[[], Mapping[str, TimeSpan]]
    subtree: tuple[str, TimeSpan] | None = None
