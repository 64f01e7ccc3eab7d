"""As `sql.moments`, for the SELECT of the tree dialect."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.sql.ast.expressions import Binary, Call, Constant, ConstantKind, Expression, Path, TimeOperand
from iotdb_cluster.sql.ast.queries import Item, Query
from iotdb_cluster.sql.moments import Fixed, Take, number_with, path_with, window_with
from iotdb_cluster.sql.statements import GroupByTime, Statement


def _condition_with(node: Expression, take: Take) -> Expression:
    if isinstance(node, Binary):
        return Binary(node.op, _condition_with(node.left, take), _condition_with(node.right, take))
    if isinstance(node, Constant) and node.kind is ConstantKind.NUMBER:
        return Constant(ConstantKind.NUMBER, number_with(node.text, take))
    if isinstance(node, TimeOperand | Path):
        return node
    raise Fixed


def query_with(statement: Statement, take: Take) -> Statement:
    """As `select_with`."""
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
    """As `named_select_with`."""
    if not isinstance(statement, Query):
        raise Fixed
    items = tuple([_item_with(item, take) for item in statement.items])
    from_ = tuple([path_with(path, take) for path in statement.from_])
    return query_with(structs.replace(statement, items=items, from_=from_), take)
