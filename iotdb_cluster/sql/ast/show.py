"""The nodes of SHOW and COUNT."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.schema import NO_FILTER, SeriesFilter
from iotdb_cluster.sql.ast.statements import Statement


class _Show(Statement, frozen=True):
    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW"


class _ShowBelow(_Show, frozen=True):
    path: str = "root"


class ShowTtl(_Show, frozen=True):
    """A SHOW TTL statement. `paths` is None for SHOW ALL TTL."""

    paths: tuple[str, ...] | None


class ShowTimeseries(_ShowBelow, frozen=True):
    """A SHOW [LATEST] TIMESERIES statement.

    In 0.12, `tag` is the (key, value) of the WHERE clause, and `contains` selects CONTAINS instead of `=`. Newer
    dialects use `choice`, and `times`: inclusive ranges, one of which must hold a point of the series.
    """

    tag: tuple[str, str] | None = None
    contains: bool = False
    latest: bool = False
    limit: int | None = None
    offset: int = 0
    choice: SeriesFilter = NO_FILTER
    times: tuple[tuple[int, int], ...] | None = None


class ShowStorageGroups(_ShowBelow, frozen=True):
    """A SHOW DATABASES statement, which 0.12 calls SHOW STORAGE GROUP."""

    details: bool = False


class ShowChildPaths(_ShowBelow, frozen=True):
    limit: int | None = None
    offset: int = 0


class ShowChildNodes(_ShowBelow, frozen=True): ...


class ShowDevices(_ShowBelow, frozen=True):
    """A SHOW DEVICES statement. 0.13+ can filter by a substring (`named`), a `template`, or `times` with points."""

    with_storage_group: bool = False
    limit: int | None = None
    offset: int = 0
    named: str = ""
    template: str | None = None
    times: tuple[tuple[int, int], ...] | None = None


class CountTimeseries(_ShowBelow, frozen=True):
    """A COUNT TIMESERIES statement. `level` is that of GROUP BY LEVEL; the filters are those of `ShowTimeseries`."""

    level: int | None = None
    choice: SeriesFilter = NO_FILTER
    times: tuple[tuple[int, int], ...] | None = None


class CountDevices(_ShowBelow, frozen=True):
    times: tuple[tuple[int, int], ...] | None = None


class CountStorageGroups(_ShowBelow, frozen=True): ...


class CountNodes(_Show, frozen=True):
    path: str
    level: int


class ShowSystem(_Show, frozen=True):
    """A SHOW statement about the server. `topic` is its subject in lower case, such as "cluster details"."""

    topic: str
    needs_maintain: bool = False


class ShowMerge(_Show, frozen=True):
    OPERATION: ClassVar = "SHOW_MERGE_STATUS"
