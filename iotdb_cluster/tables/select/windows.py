"""Translates OVER clauses and sort keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from sqlglot import exp

from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select.dialect import allow_only
from iotdb_cluster.tables.select.errors import shorten
from iotdb_cluster.tables.select.scopes import OrderTerm, order_by
from iotdb_cluster.tables.select.types import AS_NUMBER, INTEGERS, TIMESTAMP
from iotdb_cluster.tables.select.values import SqlValue

_PARTS = ("partition_by", "order", "spec")
_UNITS = ("ROWS", "RANGE", "GROUPS")
_SIDES = ("PRECEDING", "FOLLOWING")


def ordering(key: exp.Ordered, value: SqlValue) -> OrderTerm:
    allow_only(key, "this", "desc", "nulls_first")
    return OrderTerm(value.sql, value.type, bool(key.args.get("desc")), bool(key.args.get("nulls_first")))


def named_windows(select: exp.Expr) -> dict[str, dict[str, Any]]:
    """Return the parts of each window in the WINDOW clause."""
    windows: dict[str, dict[str, Any]] = {}
    for window in select.args.get("windows") or ():
        if window.name.lower() in windows:
            raise semantic_error(f"window '{shorten(window.name)}' is defined twice")
        windows[window.name.lower()] = _parts(window, windows)
    return windows


def _parts(window: exp.Expr, named: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    allow_only(window, "this", "alias", "over", *_PARTS)
    parts = {part: window.args[part] for part in _PARTS if window.args.get(part)}
    if not window.alias:
        return parts
    base = named.get(window.alias.lower())
    if base is None:
        raise semantic_error(f"window '{shorten(window.alias)}' is not defined")
    if parts.keys() & base.keys():
        raise semantic_error(f"a window cannot override a clause of window '{shorten(window.alias)}'")
    return base | parts


def over_clause(window: exp.Expr, named: Mapping[str, dict[str, Any]], value: Callable[[exp.Expr], SqlValue]) -> str:
    parts = _parts(window, named)
    partition = ", ".join(value(node).sql for node in parts.get("partition_by", ()))
    keys = [ordering(key, value(key.this)) for key in (parts["order"].expressions if "order" in parts else ())]
    sql = f"PARTITION BY {partition}" if partition else ""
    sql += order_by(keys)
    if "spec" in parts:
        sql += _frame(parts["spec"], keys, value)
    return f" OVER ({sql})"


def _frame(frame: exp.Expr, keys: list[OrderTerm], value: Callable[[exp.Expr], SqlValue]) -> str:
    allow_only(frame, "kind", "start", "start_side", "end", "end_side")
    unit = _UNITS[_UNITS.index(frame.text("kind").upper())]

    def bound(name: str) -> str:
        node, side = frame.args.get(name), frame.text(f"{name}_side").upper()
        if not side and (node == "CURRENT ROW" or (node is None and name == "end")):
            return "CURRENT ROW"
        if not side or node is None or node == "CURRENT ROW":
            raise syntax_error("a bound of a window frame is CURRENT ROW, or ends with PRECEDING or FOLLOWING")
        side = _SIDES[_SIDES.index(side)]
        if node == "UNBOUNDED":
            return f"UNBOUNDED {side}"
        offset = value(node)
        if offset.type not in (AS_NUMBER if unit == "RANGE" else INTEGERS) or offset.constant is None:
            raise semantic_error("the offset of a window frame must be a constant number, or a duration with RANGE")
        if offset.constant < 0:
            raise semantic_error("the offset of a window frame must not be negative")
        if unit == "RANGE" and (len(keys) != 1 or keys[0].type not in (*AS_NUMBER, TIMESTAMP)):
            raise semantic_error("RANGE with an offset needs exactly one ORDER BY key, a number or a TIMESTAMP")
        return f"{offset.sql} {side}"

    return f" {unit} BETWEEN {bound('start')} AND {bound('end')}"
