"""The grammar rules of SELECT in 0.12."""

from __future__ import annotations

from typing import Any

from lark.lexer import Token
from msgspec import structs

from iotdb_cluster.common.errors import Status
from iotdb_cluster.sql.ast.expressions import Call, Constant, ConstantKind, Path, TimeOperand
from iotdb_cluster.sql.ast.nesting import check_nesting
from iotdb_cluster.sql.ast.queries import Fill, OrderKey, Query, SelectItem
from iotdb_cluster.sql.ast.statements import Duration, GroupByTime, Statement, Unsupported
from iotdb_cluster.sql.rules.common import Clause, fields_of
from iotdb_cluster.sql.rules.legacy_select import check_legacy_clauses, is_legacy_aggregate
from iotdb_cluster.sql.times import semantic_error
from iotdb_cluster.sql.v012.values import IndexPredicate, V012Literal, plain_string, plan_error_text

_INT32_MAX = (1 << 31) - 1


def int32_of(text: str, message: str) -> int:
    """Parse a string of digits. Raises CallerError (303) with `message` if the number exceeds int32."""
    digits = text.lstrip("0") or "0"
    if len(digits) > 10 or int(digits) > _INT32_MAX:
        raise semantic_error(message)
    return int(digits)


def _positive(text: str, word: str, name: str) -> int:
    number = int32_of(text, f"Out of range. {word} <{name}>: {name} should be Int32.")
    if number <= 0:
        raise semantic_error(f"{word} <{name}>: {name} should be greater than 0.")
    return number


def _offset(text: str, word: str) -> int:
    return int32_of(text, f"Out of range. {word} <{word}Value>: {word}Value should be Int32.")


class V012SelectRules:
    """The 0.12 grammar rules of SELECT. Each clause returns a dict of `Query` fields, which `select` combines."""

    # --- columns
    def raw(self, path: str, alias: Token | None = None) -> SelectItem:
        return SelectItem(Path(path), alias and str(alias))

    def aggregate(self, function: Token, path: str, alias: Token | None = None) -> SelectItem:
        return SelectItem(Call(str(function), (Path(path),)), alias and str(alias))

    raw_as, aggregate_as = raw, aggregate

    def udtf(self, name: Token, *arguments: Any) -> SelectItem:
        paths = tuple(Path(argument) for argument in arguments if isinstance(argument, str))
        return SelectItem(Call(str(name), paths, tuple(arguments[len(paths) :])))

    def quoted(self, token: Token) -> SelectItem:
        return SelectItem(Constant(ConstantKind.STRING, plain_string(token)))

    def elements(self, *items: SelectItem) -> Clause:
        return {"items": items}

    def last_elements(self, *items: SelectItem) -> Clause:
        return {"items": items, "last": True}

    def from_clause(self, *paths: str) -> Clause:
        return {"from_": paths}

    def top(self, count: Token) -> Clause:
        _positive(count, "TOP", "N")
        return {}  # it has no effect

    # --- order, limits, layout
    def order(self, direction: str = "asc") -> Clause:
        return {"order": (OrderKey(TimeOperand(), direction == "desc"),)}

    def direction(self, token: Token) -> str:
        return token.lower()

    def limit(self, limit: Token, offset: Token | None = None) -> Clause:
        clause = {"limit": _positive(limit, "LIMIT", "N")}
        return clause if offset is None else clause | {"offset": _offset(offset, "OFFSET")}

    def offset_limit(self, offset: Token, limit: Token) -> Clause:
        return self.limit(limit, offset)

    def slimit(self, limit: Token, offset: Token | None = None) -> Clause:
        clause = {"slimit": _positive(limit, "SLIMIT", "SN")}
        return clause if offset is None else clause | {"soffset": _offset(offset, "SOFFSET")}

    def soffset_slimit(self, offset: Token, limit: Token) -> Clause:
        return self.slimit(limit, offset)

    def without_null(self, scope: Token) -> Clause:
        return {"without_null": scope.lower()}

    def align_by_device(self) -> Clause:
        return {"by_device": True}

    def disable_align(self) -> Clause:
        return {"disable_align": True}

    # --- group by
    def levels(self, _equals: Token, *levels: Token) -> Clause:
        numbers = [int32_of(level, f"the level {level[:20]} should be Int32.") for level in levels]
        return {"levels": tuple(numbers)}

    def closed_open(self, start: int, end: int) -> tuple[int, int, bool]:
        return start, end, False

    def open_closed(self, start: int, end: int) -> tuple[int, int, bool]:
        return start, end, True

    def group_by_time(self, window: tuple[int, int, bool], interval: Duration, step: Duration | None = None) -> Clause:
        start, end, left_open = window
        if interval.total <= 0:
            raise semantic_error("The second parameter time interval should be a positive integer.")
        if step is None:
            step = interval
        elif step.total < interval.total:
            raise semantic_error(
                "The third parameter sliding step shouldn't be smaller than the second parameter time interval."
            )
        if start >= end:
            raise semantic_error("start time should be smaller than endTime in GroupBy")
        return {"grouping": GroupByTime(start, end, interval, step, left_open)}

    # --- fill
    def fill_linear(self, before: Duration | None = None, after: Duration | None = None) -> Fill:
        return Fill("linear", bound=before, after=after)

    def fill_previous(self, before: Duration | None = None) -> Fill:
        return Fill("previous", bound=before)

    def fill_until_last(self, before: Duration | None = None) -> Fill:
        return Fill("until_last", bound=before)

    def fill_value(self, value: V012Literal | None = None) -> Fill:
        if value is None:
            raise semantic_error("fill value cannot be null")
        return Fill("value", Constant(value.kind, value.text))  # Apache IoTDB 0.12 fills a string with its quotes

    def type_fill(self, name: Token, fill: Fill) -> Fill:
        return structs.replace(fill, only_type=None if name.upper() == "ALL" else name.upper())

    def fill(self, *fills: Fill) -> Clause:
        return {"type_fills": fills}

    # --- the statement
    def select(self, *clauses: Clause) -> Statement:
        fields = fields_of(clauses)
        if isinstance(fields.get("where"), IndexPredicate):
            message = plan_error_text("Query index hasn't been supported yet")
            return Unsupported("QUERY_INDEX", Status.QUERY_PROCESS_ERROR, message)
        query = Query(**fields)
        check_nesting([] if query.where is None else [query.where])
        check_legacy_clauses(query, aggregates=any(is_legacy_aggregate(item.expression) for item in query.items))
        return query
