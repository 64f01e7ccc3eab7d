"""Adds the casts, operators and functions of JSON to the PostgreSQL dialect."""

from __future__ import annotations

import typing
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.table_sql.bind.arrays.expansion import SetCall, array_rows
from iotdb_cluster.table_sql.bind.arrays.set_functions import set_function
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, value_function
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import build_array, constant_elements, map_elements
from iotdb_cluster.table_sql.expressions.calls import Dialects, Parameter, TableSqlFunction, X
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    INT32,
    JSON,
    JSON_ROW,
    JSON_TYPES,
    JSONB,
    STRING,
    STRING_TYPES,
    ArrayType,
    Type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant
from iotdb_cluster.table_sql.functions.arrays import ARRAY_AGG, array_to_string, typed_argument
from iotdb_cluster.table_sql.functions.registry import postgres_functions
from iotdb_cluster.table_sql.parse.names import decode_names
from iotdb_cluster.table_sql.postgres.casts import DATE_TIMES, is_number
from iotdb_cluster.table_sql.postgres.json import documents
from iotdb_cluster.table_sql.postgres.numerics import from_text
from iotdb_cluster.table_sql.postgres.rules import converts_implicitly, no_operator
from iotdb_cluster.table_sql.postgres.system.rules import CatalogRules
from iotdb_cluster.table_sql.postgres.type_names import sql_name
from iotdb_cluster.table_sql.postgres.whole_rows import is_argument_for, whole_row
from iotdb_cluster.tables.errors import semantic_error


@cache  # equal calls must get equal SQL; the keys are module-level functions
def _as_catalog_function(function: Callable[..., Any]) -> Callable[..., Any]:
    def compute(_catalog: object, *arguments: object) -> Any:
        try:
            return function(*arguments)
        except RecursionError:
            raise semantic_error("this JSON document is too deeply nested") from None

    return compute


class JsonRules(CatalogRules):
    """PostgreSQL's type rules, with the conversions of JSON."""

    def apply(
        self, function: Callable[..., Any], returns: Type, *arguments: SqlValue | str, strict: bool = True
    ) -> SqlValue:
        """Apply a Python function to JSON texts, strings and integers."""
        values = [constant(each, STRING) if isinstance(each, str) else each for each in arguments]
        values = [replace(value, type=STRING) if value.type in JSON_TYPES else value for value in values]
        return self.call(_as_catalog_function(function), values, returns, strict=strict)

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        source = value.type
        if source == target or (value.placeholder and source in STRING_TYPES):
            return super().cast(value, target)
        if target in JSON_TYPES and source in (*STRING_TYPES, *JSON_TYPES):
            return self.apply(documents.validate if target is JSON else documents.normalize, target, value)
        if source in JSON_TYPES and target in STRING_TYPES:
            return self.cast(replace(value, type=STRING), target)
        if source is JSONB and target is BOOLEAN:
            return self.cast(self.apply(documents.require_kind, STRING, value, "boolean"), target)
        if source is JSONB and is_number(target):
            return self.cast(from_text(self.apply(documents.require_kind, STRING, value, "number").sql), target)
        return super().cast(value, target)


def _enclose(opening: str, inside: SqlValue, closing: str) -> SqlValue:
    return computed_value(Sql("'{}' || {} || '{}'", opening, inside, closing), JSON)


def _join(rules: JsonRules, array: SqlValue, comma: str) -> SqlValue:
    """Return the JSON of an array's elements, with a separator."""
    items = map_elements(array, partial(_to_json, rules))
    return array_to_string(rules, items, constant(comma, STRING), constant("null", STRING))


def _to_json(rules: JsonRules, value: SqlValue) -> SqlValue:
    if value.type in (*JSON_TYPES, JSON_ROW):
        return replace(value, type=JSON)
    if isinstance(value.type, ArrayType):
        return _enclose("[", _join(rules, value, ","), "]")
    text = rules.cast(value, STRING)
    if value.type is BOOLEAN or is_number(value.type):
        return computed_value(Sql(r"""regexp_replace({}, 'NaN|-?Infinity', '"\0"')""", text), JSON)
    if value.type in DATE_TIMES:
        iso = Sql(r"regexp_replace(replace({}, ' ', 'T'), 'T.*[-+]\d\d$', '\0:00')", text)
        return _enclose('"', computed_value(iso, STRING), '"')
    return rules.apply(documents.quote, JSON, text)


def _members(rules: JsonRules, values: Sequence[SqlValue], colon: str = " : ", comma: str = ", ") -> SqlValue:
    if len(values) % 2 or any(key.type in JSON_TYPES or isinstance(key.type, ArrayType) for key in values[::2]):
        raise semantic_error("a JSON object needs pairs of a scalar key and a value", "22023")
    return rules.apply(
        documents.join_members, JSON, colon, comma, *(_to_json(rules, value) for value in values), strict=False
    )


def _column(of_value: Callable[..., SqlValue], compiler: SqlCompiler, node: exp.Column) -> SqlValue:
    """Translate a column, or a table's row as the argument of a function that converts it to JSON."""
    if not is_argument_for(compiler, node, "JSON ROW") or (row := whole_row(compiler, node)) is None:
        return of_value(compiler, node)
    values = [
        value for field in row.fields for value in (constant(decode_names(field.label or ""), STRING), field.value)
    ]
    document = _enclose("{", _members(typing.cast("JsonRules", compiler.rules), values, ":", ","), "}")
    return computed_value(Sql("CASE WHEN {} IS NOT NULL THEN {} END", row.witness, document), JSON_ROW)


def _build_array(rules: JsonRules, *values: SqlValue) -> SqlValue:
    return _enclose("[", _join(rules, build_array([_to_json(rules, value) for value in values], JSON), ", "), "]")


def _build_object(rules: JsonRules, *values: SqlValue) -> SqlValue:
    return _enclose("{", _members(rules, values), "}")


def _construct(build: Callable[..., SqlValue], kind: Type, rules: JsonRules, *values: SqlValue) -> SqlValue:
    return rules.cast(build(rules, *values), kind)


def _aggregate(kind: Type, rules: JsonRules, values: Sequence[SqlValue], apply: Callable[..., SqlValue]) -> SqlValue:
    """Collect values in an array, or pairs of a key and a value in an object."""
    if len(values) == 2:
        return rules.cast(_enclose("{ ", _join(rules, apply(ARRAY_AGG, _members(rules, values)), ", "), " }"), kind)
    if isinstance(values[0].type, ArrayType):  # laid out like a row
        values = [replace(_to_json(rules, values[0]), type=JSON_ROW)]
    items = apply(ARRAY_AGG, *values)
    if values[0].type is JSON_ROW:  # every row but the first starts a new line
        lines = map_elements(items, lambda row: computed_value(Sql("chr(10) || ' ' || {}", row), JSON))
        inside = computed_value(Sql("ltrim({}, chr(10) || ' ')", _join(rules, lines, ", ")), STRING)
    else:
        inside = _join(rules, items, ", ")
    return rules.cast(_enclose("[", inside, "]"), kind)


def _document(rules: TypeRules, value: SqlValue, kind: Type) -> SqlValue:
    if not converts_implicitly(value, kind):
        raise semantic_error(
            f"this operation needs {type_name(kind).lower()}, not {sql_name(value)}: add a cast", "42883"
        )
    return rules.cast(value, kind)


def _follow_path(rules: JsonRules, document: SqlValue, *path: SqlValue) -> SqlValue:
    steps = (typed_argument(rules, step, STRING, "a JSON path") for step in path)
    return rules.apply(documents.follow_path, document.type, document, *steps)


def _as_text(rules: JsonRules, document: SqlValue) -> SqlValue:
    return rules.apply(documents.as_text, STRING, document)


def _extract(symbol: str, rules: JsonRules, document: SqlValue, key: SqlValue) -> SqlValue:
    if document.type not in JSON_TYPES:
        raise no_operator(symbol, document, key)
    if symbol[0] == "-":
        key = typed_argument(rules, key, STRING if converts_implicitly(key, STRING) else INT32, symbol)
        member = rules.apply(
            documents.member if document.type is JSON else documents.jsonb_member, document.type, document, key
        )
    elif (path := rules.cast(key, ArrayType(STRING))).constant is None:
        raise unsupported("a JSON path that is not a constant")
    else:
        member = _follow_path(rules, document, *constant_elements(path))
    return _as_text(rules, member) if symbol.endswith(">>") else member


def _has_key(rules: JsonRules, document: SqlValue, key: SqlValue) -> SqlValue:
    arguments = _document(rules, document, JSONB), typed_argument(rules, key, STRING, "?")
    return rules.apply(documents.has_key, BOOLEAN, *arguments)


def _contains(
    symbol: str, of_arrays: Callable[..., SqlValue], rules: JsonRules, left: SqlValue, right: SqlValue
) -> SqlValue:
    if JSONB not in (left.type, right.type):
        return of_arrays(rules, left, right)
    sides = (left, right) if symbol == "@>" else (right, left)
    return rules.apply(documents.contains, BOOLEAN, *(_document(rules, side, JSONB) for side in sides))


def _elements(rules: JsonRules, document: SqlValue) -> SqlValue:
    return rules.apply(documents.elements, ArrayType(document.type), document)


def _kind_of(rules: JsonRules, document: SqlValue) -> SqlValue:
    return rules.apply(documents.kind_of, STRING, document)


def _array_length(rules: JsonRules, document: SqlValue) -> SqlValue:
    return computed_value(Sql("CAST(len({}) AS INTEGER)", _elements(rules, document)), INT32)


def _read(
    build: Callable[..., SqlValue], kind: Type, rules: JsonRules, document: SqlValue, *keys: SqlValue
) -> SqlValue:
    return build(rules, _document(rules, document, kind), *keys)


def _expand(build: Callable[..., SqlValue], kind: Type, workspace: Workspace, document: SqlValue) -> SetCall:
    return array_rows(workspace, build(workspace.rules, _document(workspace.rules, document, kind)))


# Each of these exists with the prefixes json_ and jsonb_.
_READERS: dict[str, Callable[..., SqlValue]] = {
    "typeof(j)": _kind_of,
    "array_length(j)": _array_length,
    "extract_path(j, key, ...)": _follow_path,
    "extract_path_text(j, key, ...)": lambda rules, *values: _as_text(rules, _follow_path(rules, *values)),
}


def _element_texts(rules: JsonRules, document: SqlValue) -> SqlValue:
    return map_elements(_elements(rules, document), partial(_as_text, rules))


def _object_keys(rules: JsonRules, document: SqlValue) -> SqlValue:
    return rules.apply(documents.object_keys, ArrayType(STRING), document)


def _functions(prefix: str, kind: Type, *conversion_aliases: str) -> tuple[TableSqlFunction, ...]:
    aggregate = replace(ARRAY_AGG, compose=partial(_aggregate, kind), dialects=Dialects.POSTGRES)
    scalars = postgres_functions(
        "JSON",
        value_function(
            f"to_{prefix}(x)", partial(_construct, _to_json, kind), aliases=conversion_aliases, accepts=("JSON ROW",)
        ),
        value_function(f"{prefix}_build_array([x], ...)", partial(_construct, _build_array, kind)),
        value_function(f"{prefix}_build_object([x], ...)", partial(_construct, _build_object, kind)),
        *(value_function(f"{prefix}_{ending}", partial(_read, build, kind)) for ending, build in _READERS.items()),
        set_function(f"{prefix}_array_elements(j)", partial(_expand, _elements, kind), "value"),
        set_function(f"{prefix}_array_elements_text(j)", partial(_expand, _element_texts, kind), "value"),
        set_function(f"{prefix}_object_keys(j)", partial(_expand, _object_keys, kind)),
    )
    return (
        *scalars,
        replace(aggregate, name=f"{prefix}_agg", refuses=("OVER",), accepts=("JSON ROW",)),
        replace(aggregate, name=f"{prefix}_object_agg", parameters=(Parameter("key"), X), refuses=("DISTINCT", "OVER")),
    )


JSON_FUNCTIONS = (*_functions("json", JSON, "row_to_json", "array_to_json"), *_functions("jsonb", JSONB))


def with_json(dialect: SqlDialect) -> SqlDialect:
    """Return a dialect that also has json and jsonb. It must already have arrays and the system catalog."""
    operators: dict[str, Callable[..., SqlValue]] = dict(dialect.operators)
    operators |= {symbol: partial(_extract, symbol) for symbol in ("->", "->>", "#>", "#>>")}
    operators |= {symbol: partial(_contains, symbol, operators[symbol]) for symbol in ("@>", "<@")}
    operators["?"] = _has_key
    nodes: dict[type, Callable[..., SqlValue]] = {
        **dialect.nodes,
        exp.Column: partial(_column, dialect.nodes[exp.Column]),
    }
    return replace(dialect, rules=JsonRules, nodes=nodes, operators=operators)
