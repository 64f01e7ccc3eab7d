"""The result of SHOW TIMESERIES. It can have millions of series, so their objects are built lazily."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, overload

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.schema import Series

type DescribedSeries = tuple[Series, SeriesInfo]


@dataclass(frozen=True, slots=True)
class DatabaseListing:
    """The listed series of one database. Series i has the path `paths[i]` and `declarations[numbers[i]]`."""

    paths: list[str]
    numbers: Sequence[int]
    declarations: Memo[int, Series]
    info: Callable[[Series], SeriesInfo]

    @classmethod
    def from_response(cls, response: Sequence[Any], info: Callable[[Series], SeriesInfo]) -> DatabaseListing:
        """Build a listing from the result of a `ListSeries` read."""
        pages, numbers, declarations = response
        paths = [path for page in pages for path in page.split("\n")]
        return cls(paths, numbers, Memo(lambda number: Series.from_json(declarations[number])), info)

    def describe(self, index: int) -> DescribedSeries:
        declaration = self.declarations[self.numbers[index]]
        declared = (
            declaration.type,
            declaration.encoding,
            declaration.compressor,
            declaration.alias,
            declaration.tags,
            declaration.attributes,
            declaration.properties,
        )
        series = Series(self.paths[index], *declared)
        return series, self.info(series)


class SeriesListing(Sequence[DescribedSeries]):
    """The listings of several databases, concatenated. A slice shares their memory."""

    def __init__(self, databases: Sequence[DatabaseListing], indexes: range | None = None) -> None:
        self._databases = databases
        self._starts = list(accumulate((len(database.paths) for database in databases), initial=0))
        self._indexes = range(self._starts[-1]) if indexes is None else indexes

    def __len__(self) -> int:
        return len(self._indexes)

    def __iter__(self) -> Iterator[DescribedSeries]:
        return map(self._describe, self._indexes)

    @overload
    def __getitem__(self, key: int) -> DescribedSeries: ...

    @overload
    def __getitem__(self, key: slice) -> SeriesListing: ...

    def __getitem__(self, key: int | slice) -> DescribedSeries | SeriesListing:
        if isinstance(key, slice):
            return SeriesListing(self._databases, self._indexes[key])
        return self._describe(self._indexes[key])

    def _describe(self, index: int) -> DescribedSeries:
        number = bisect_right(self._starts, index) - 1
        return self._databases[number].describe(index - self._starts[number])
