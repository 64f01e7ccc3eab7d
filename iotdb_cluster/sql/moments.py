"""The times of a SELECT, and the numbers within its names, put in place of those of another one with the same words."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TypeAlias

from msgspec import structs

from iotdb_cluster.sql.ast.expressions import Binary, Call, Constant, ConstantKind, Expression, Path, TimeOperand
from iotdb_cluster.sql.ast.queries import Item, Query
from iotdb_cluster.sql.statements import GroupByTime, Statement

Take: TypeAlias = Callable[[str], str]  # a number of the statement -> what stands there from now on
LONG_DIGITS = 10  # times have so many, and more
NUMBERED = re.compile(r"(?<=[A-Za-z_])\d+")  # within a name


class Fixed(Exception):
    """Something in the statement may depend on its numbers in another way."""


def number_with(text: str, take: Take) -> str:
    """A short number stays: it is one of the words."""
    return take(text) if len(text) >= LONG_DIGITS and text.isdecimal() else text


def window_with(group: GroupByTime, take: Take) -> GroupByTime:
    """Raises Fixed for a window without length, which is refused."""
    start, end = (int(number_with(str(edge), take)) for edge in (group.start, group.end))
    if start >= end:
        raise Fixed
    return GroupByTime(start, end, group.interval, group.step, group.left_open)


def path_with(path: str, take: Take) -> str:
    """The path with other numbers within its names."""
    return NUMBERED.sub(lambda found: take(found[0]), path)


def _condition_with(node: Expression, take: Take) -> Expression:
    if isinstance(node, Binary):
        return Binary(node.op, _condition_with(node.left, take), _condition_with(node.right, take))
    if isinstance(node, Constant) and node.kind is ConstantKind.NUMBER:
        return Constant(ConstantKind.NUMBER, number_with(node.text, take))
    if isinstance(node, TimeOperand | Path):
        return node
    raise Fixed


def query_with(statement: Statement, take: Take) -> Statement:
    """Return the SELECT with the numbers that `take` gives for those of WHERE and GROUP BY; raises Fixed."""
    if not isinstance(statement, Query):
        raise Fixed
    where, group = statement.where, statement.grouping
    return structs.replace(
        statement,
        where=None if where is None else _condition_with(where, take),
        grouping=window_with(group, take) if isinstance(group, GroupByTime) else group,
    )


def _item_with(item: Item, take: Take) -> Item:
    node = item.expression
    if item.alias is None and isinstance(node, Path):
        return Item(Path(path_with(node.text, take)))
    if item.alias is None and isinstance(node, Call) and not node.attributes and not node.words:
        (path,) = node.arguments if len(node.arguments) == 1 else (None,)
        if isinstance(path, Path):
            return Item(Call(node.name, (Path(path_with(path.text, take)),)))
    raise Fixed


def named_query_with(statement: Statement, take: Take) -> Statement:
    """As `query_with`, with other numbers within the names of series and devices too."""
    if not isinstance(statement, Query):
        raise Fixed
    items = tuple([_item_with(item, take) for item in statement.items])
    from_ = tuple([path_with(path, take) for path in statement.from_])
    return query_with(structs.replace(statement, items=items, from_=from_), take)
