"""Expressions as JSON, for the data groups that evaluate them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, get_args

from msgspec import structs

from iotdb_cluster.sql.ast.expressions import Constant, ConstantKind, Expression, Path

_NODES = {kind.__name__: kind for kind in get_args(Expression)}


def expression_to_json(node: Any, renamed: Mapping[str, str] | None = None) -> Any:
    """Return an expression as {class name: [field, ...]}, with new names for the paths in `renamed`."""
    if isinstance(node, Constant):
        return {"Constant": [node.kind.value, node.text]}
    if renamed and isinstance(node, Path):
        return {"Path": [renamed.get(node.text, node.text)]}
    if isinstance(node, tuple):
        return [expression_to_json(item, renamed) for item in node]
    if type(node).__name__ in _NODES:
        return {type(node).__name__: expression_to_json(structs.astuple(node), renamed)}
    return node


def expression_from_json(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(expression_from_json, value))
    if not isinstance(value, dict):
        return value
    ((name, fields),) = value.items()
    if name == "Constant":
        return Constant(ConstantKind(fields[0]), fields[1])
    return _NODES[name](*expression_from_json(fields))
