"""The result of SHOW TIMESERIES. It can have millions of series, so their objects are built lazily."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, TypeAlias, overload

from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.schema import Memo, Series

Described: TypeAlias = tuple[Series, SeriesInfo]


@dataclass(frozen=True, slots=True)
class DatabaseListing:
    """The listed series of one database. Series i has the path `paths[i]` and `declarations[numbers[i]]`."""

    paths: list[str]
    numbers: Sequence[int]
    declarations: Memo[int, Series]
    info: Callable[[Series], SeriesInfo]

    @classmethod
    def of_table(cls, response: Sequence[Any], info: Callable[[Series], SeriesInfo]) -> DatabaseListing:
        """Build a listing from the result of a `ListSeries` read."""
        pages, numbers, declarations = response
        paths = [path for page in pages for path in page.split("\n")]
        return cls(paths, numbers, Memo(lambda number: Series.from_json(declarations[number])), info)

    def described(self, index: int) -> Described:
        like = self.declarations[self.numbers[index]]
        declared = like.type, like.encoding, like.compressor, like.alias, like.tags, like.attributes, like.properties
        series = Series(self.paths[index], *declared)
        return series, self.info(series)


class SeriesListing(Sequence[Described]):
    """The listings of several databases, concatenated. A slice shares their memory."""

    def __init__(self, databases: Sequence[DatabaseListing], indexes: range | None = None) -> None:
        self._databases = databases
        self._starts = list(accumulate((len(database.paths) for database in databases), initial=0))
        self._indexes = range(self._starts[-1]) if indexes is None else indexes

    def __len__(self) -> int:
        return len(self._indexes)

    def __iter__(self) -> Iterator[Described]:
        return map(self._described, self._indexes)

    @overload
    def __getitem__(self, key: int) -> Described: ...

    @overload
    def __getitem__(self, key: slice) -> SeriesListing: ...

    def __getitem__(self, key: int | slice) -> Described | SeriesListing:
        if isinstance(key, slice):
            return SeriesListing(self._databases, self._indexes[key])
        return self._described(self._indexes[key])

    def _described(self, index: int) -> Described:
        number = bisect_right(self._starts, index) - 1
        return self._databases[number].described(index - self._starts[number])
