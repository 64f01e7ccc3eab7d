"""The nodes of SHOW and COUNT."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.schema import EVERYTHING, Choice
from iotdb_cluster.sql.ast.statements import Statement


class _Show(Statement, frozen=True):
    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW"


class _ShowBelow(_Show, frozen=True):
    path: str = "root"


class ShowTtl(_Show, frozen=True):
    """`paths` is None for SHOW ALL TTL."""

    paths: tuple[str, ...] | None


class ShowTimeseries(_ShowBelow, frozen=True):
    """`tag`: (key, value) of the WHERE clause, or None; `contains` tells CONTAINS from `=`. `latest`: SHOW LATEST.

    The tree dialect has `choice` instead, and `times`: ranges (first, last) of which one must hold a point.
    """

    tag: tuple[str, str] | None = None
    contains: bool = False
    latest: bool = False
    limit: int | None = None
    offset: int = 0
    choice: Choice = EVERYTHING
    times: tuple[tuple[int, int], ...] | None = None


class ShowStorageGroups(_ShowBelow, frozen=True):
    details: bool = False


class ShowChildPaths(_ShowBelow, frozen=True):
    limit: int | None = None
    offset: int = 0


class ShowChildNodes(_ShowBelow, frozen=True): ...


class ShowDevices(_ShowBelow, frozen=True):
    """`named`, `template` and `times` are of the tree dialect: a part of the path, its template, as ShowTimeseries."""

    with_storage_group: bool = False
    limit: int | None = None
    offset: int = 0
    named: str = ""
    template: str | None = None
    times: tuple[tuple[int, int], ...] | None = None


class CountTimeseries(_ShowBelow, frozen=True):
    """`level` is None without GROUP BY LEVEL; `choice` and `times` as in ShowTimeseries."""

    level: int | None = None
    choice: Choice = EVERYTHING
    times: tuple[tuple[int, int], ...] | None = None


class CountDevices(_ShowBelow, frozen=True):
    times: tuple[tuple[int, int], ...] | None = None


class CountStorageGroups(_ShowBelow, frozen=True): ...


class CountNodes(_Show, frozen=True):
    path: str
    level: int


class ShowSystem(_Show, frozen=True):
    """A table about the server. `what` is its name in lower case, such as "cluster details"."""

    what: str
    needs_maintain: bool = False


class ShowMerge(_Show, frozen=True):
    OPERATION: ClassVar = "SHOW_MERGE_STATUS"
