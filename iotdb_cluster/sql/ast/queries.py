"""The nodes of SELECT and EXPLAIN."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from iotdb_cluster.sql.ast.expressions import Constant, Expression
from iotdb_cluster.sql.ast.statements import Duration, GroupByTime, Statement


class SelectItem(msgspec.Struct, frozen=True):
    """One expression of a select list, with its alias."""

    expression: Expression
    alias: str | None = None


class OrderKey(msgspec.Struct, frozen=True):
    """One key of ORDER BY. `nulls_first` is None if the statement does not specify it."""

    expression: Expression
    descending: bool = False
    nulls_first: bool | None = None


class ByVariation(msgspec.Struct, frozen=True):
    """GROUP BY VARIATION: a group continues while `key` differs from its first row's by at most `delta`."""

    key: Expression
    delta: float = 0.0
    ignore_null: bool = True


class BySession(msgspec.Struct, frozen=True):
    """GROUP BY SESSION: a group continues while each row follows the previous one within `gap`."""

    gap: Duration


class ByCondition(msgspec.Struct, frozen=True):
    """GROUP BY CONDITION: runs of rows in which `condition` holds, kept if `length op keep` is true."""

    condition: Expression
    op: str
    keep: int
    ignore_null: bool = True


class ByCount(msgspec.Struct, frozen=True):
    """GROUP BY COUNT: groups of `size` rows. With `ignore_null`, only rows in which `key` has a value count."""

    key: Expression
    size: int
    ignore_null: bool = True


type Grouping = GroupByTime | ByVariation | BySession | ByCondition | ByCount


class Fill(msgspec.Struct, frozen=True):
    """A FILL clause. `method` is previous, until_last (previous, but not after the last value), linear or value.

    `bound` limits how far back a previous value may be, and `after` how far ahead the next value of a linear point fill
    may be. `only_type` restricts the fill to columns of one type.
    """

    method: str
    value: Constant | None = None
    bound: Duration | None = None
    only_type: str | None = None
    after: Duration | None = None


class IntoTarget(msgspec.Struct, frozen=True):
    """A target device of SELECT INTO and its measurements. `::` and `${n}` are placeholders for source nodes."""

    device: str
    names: tuple[str, ...]
    aligned: bool = False


class Query(Statement, frozen=True):
    """A SELECT statement. Clauses that it lacks are None or empty."""

    is_query: ClassVar = True
    items: tuple[SelectItem, ...]
    from_: tuple[str, ...]
    last: bool = False
    stored: bool = False  # a run of a stored continuous query, to which checks added since its creation do not apply
    into: tuple[IntoTarget, ...] = ()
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
    """An EXPLAIN statement. With `analyze`, the query is also run."""

    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW"
    query: Query
    analyze: bool = False
