"""The nodes of SELECT and EXPLAIN."""

from __future__ import annotations

from typing import ClassVar, TypeAlias

import msgspec

from iotdb_cluster.sql.ast.expressions import Constant, Expression
from iotdb_cluster.sql.ast.statements import Duration, GroupByTime, Statement


class Item(msgspec.Struct, frozen=True):
    expression: Expression
    alias: str | None = None


class OrderKey(msgspec.Struct, frozen=True):
    """`nulls_first` is None where the statement does not say it."""

    expression: Expression
    descending: bool = False
    nulls_first: bool | None = None


class ByVariation(msgspec.Struct, frozen=True):
    """Rows belong together while `key` differs from the first one's by at most `delta`."""

    key: Expression
    delta: float = 0.0
    ignore_null: bool = True


class BySession(msgspec.Struct, frozen=True):
    """Rows belong together while each follows the one before it within `gap`."""

    gap: Duration


class ByCondition(msgspec.Struct, frozen=True):
    """Rows in a row for which `condition` holds, where their number stands in this relation (`op`) to `keep`."""

    condition: Expression
    op: str
    keep: int
    ignore_null: bool = True


class ByCount(msgspec.Struct, frozen=True):
    """So many rows in which `key` has a value, or so many rows where null counts, too."""

    key: Expression
    size: int
    ignore_null: bool = True


Grouping: TypeAlias = GroupByTime | ByVariation | BySession | ByCondition | ByCount


class Fill(msgspec.Struct, frozen=True):
    """`method` is previous, until_last, linear or value; `bound`: the furthest that a previous value may lie back.

    until_last is as previous, but not behind the last value. `only`: the type of the columns that are filled.
    `after`: the furthest that the next value of a linear point fill may lie ahead.
    """

    method: str
    value: Constant | None = None
    bound: Duration | None = None
    only: str | None = None
    after: Duration | None = None


class Target(msgspec.Struct, frozen=True):
    """A device of SELECT INTO and its series; `::` and `${n}` stand for nodes of the source."""

    device: str
    names: tuple[str, ...]
    aligned: bool = False


class Query(Statement, frozen=True):
    """SELECT. `levels` and `tags` are empty, `limit` and `slimit` None where the statement has none."""

    is_query: ClassVar = True
    items: tuple[Item, ...]
    from_: tuple[str, ...]
    last: bool = False
    stored: bool = False  # a run of a stored continuous query, to which checks added since its creation do not apply
    into: tuple[Target, ...] = ()
    where: Expression | None = None
    grouping: Grouping | None = None
    levels: tuple[int, ...] = ()
    tags: tuple[str, ...] = ()
    having: Expression | None = None
    fill: Fill | None = None
    order: tuple[OrderKey, ...] = ()
    limit: int | None = None
    offset: int = 0
    slimit: int | None = None
    soffset: int = 0
    by_device: bool = False
    type_fills: tuple[Fill, ...] = ()  # FILL(type[method], ...) of `WHERE time = t`, or of `last_value` over windows
    without_null: str | None = None  # any or all
    disable_align: bool = False

    @property
    def operation(self) -> str:
        return "LAST" if self.last else "QUERY"


class Explain(Statement, frozen=True):
    """The plan of a query; `analyze`: it is run, too."""

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW"
    query: Query
    analyze: bool = False
