"""LIKE, SIMILAR TO, and the operators and functions that take regular expressions."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.common.text_patterns import regex_patterns
from iotdb_cluster.table_sql.bind.arrays.expansion import array_rows
from iotdb_cluster.table_sql.bind.arrays.set_functions import set_function
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, bound_function, value_function
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import ELEMENT_BYTES, with_reservation
from iotdb_cluster.table_sql.expressions.operators import all_of, any_of, like
from iotdb_cluster.table_sql.expressions.result_sizes import no_size, replaced_size
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Literal, Sql, joined
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, INT32, INTEGERS, STRING, ArrayType
from iotdb_cluster.table_sql.expressions.values import (
    NO_FACTS,
    NULL,
    SqlValue,
    bind,
    computed_value,
    constant,
    evaluate_once,
    pattern_facts,
    widen,
)
from iotdb_cluster.table_sql.functions.registry import postgres_functions
from iotdb_cluster.table_sql.functions.strings import replace_matches
from iotdb_cluster.table_sql.postgres.regexes import Regex, translate_regex
from iotdb_cluster.table_sql.postgres.rules import converts_implicitly, no_function, no_operator
from iotdb_cluster.tables.errors import semantic_error

GROUPS_MAX = 9

_SIMILAR_TOKEN = re.compile(r"\[[^\]\[]*+\]|\\.|.", re.DOTALL)
_SIMILAR = {"%": ".*", "_": ".", ".": r"\.", "^": r"\^", "$": r"\$", '\\"': ""}


def _strings(rules: TypeRules, name: str, *values: SqlValue) -> list[SqlValue]:
    if not all(converts_implicitly(value, STRING) for value in values):
        raise no_operator(name, *values) if "~" in name else no_function(name, values)
    return [rules.cast(value, STRING) for value in values]


def _constant(value: SqlValue, role: str) -> str:
    if not isinstance(value.constant, str):
        raise unsupported(f"{role} that is null or not a constant")
    return value.constant


def _like(symbol: str, rules: TypeRules, left: SqlValue, right: SqlValue, escape: str = "\\") -> SqlValue:
    text, pattern = _strings(rules, symbol, left, right)
    matches = like(text, pattern, constant(escape, STRING) if escape else None, ignores_case="*" in symbol)
    return computed_value(Sql("NOT {}", matches), BOOLEAN) if "!" in symbol else matches


def _search(symbol: str, rules: TypeRules, left: SqlValue, right: SqlValue) -> SqlValue:
    text, pattern = _strings(rules, symbol, left, right)
    if pattern == widen(NULL, STRING):
        return widen(NULL, BOOLEAN)
    regex = translate_regex(_constant(pattern, "a regular expression"), ignores_case="*" in symbol)
    facts = NO_FACTS if "!" in symbol else pattern_facts(text, regex_patterns, pattern, "*" in symbol)
    sql = Sql("{}regexp_matches({}, {})", "NOT " * ("!" in symbol), text, Literal(regex.text))
    return computed_value(sql, BOOLEAN, facts)


def _like_node(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    escape = "\\"
    if isinstance(node, exp.Escape):
        node, escape = node.this, _constant(compiler.value(node.expression), "an escape character")
        if len(escape) > 1:
            raise semantic_error("the escape string must be empty or one character", "22025")
    if not isinstance(node, exp.Like | exp.ILike):
        raise unsupported(f"ESCAPE after {node.key.upper()}")
    symbol = "!" * bool(node.args.get("negate")) + "~~" + "*" * isinstance(node, exp.ILike)
    text, patterns = compiler.value(node.this), node.expression
    if not isinstance(patterns, exp.Any | exp.All):
        return _like(symbol, compiler.rules, text, compiler.value(patterns), escape)
    elements = compiler.rules.cast(compiler.value(patterns.this), ArrayType(STRING)).constant
    if elements is None:
        raise unsupported("LIKE with ANY or ALL of an array that is not a constant")
    is_all = isinstance(patterns, exp.All)

    def test(subject: SqlValue) -> Sql:
        tests = [
            _like(symbol, compiler.rules, subject, NULL if each is None else constant(each, STRING))
            for each in elements
        ]
        return (all_of if is_all else any_of)([constant(is_all, BOOLEAN), *tests]).sql

    return computed_value(evaluate_once([text], test), BOOLEAN)


def _similar(compiler: SqlCompiler, node: exp.SimilarTo) -> SqlValue:
    text, pattern = _strings(compiler.rules, "~", compiler.value(node.this), compiler.value(node.expression))
    body = _SIMILAR_TOKEN.sub(lambda token: _SIMILAR.get(token[0], token[0]), _constant(pattern, "a pattern"))
    return _search("!~" if node.args.get("negate") else "~", compiler.rules, text, constant(f"^(?:{body})$", STRING))


def _flags(values: Sequence[SqlValue], allowed: str) -> str:
    flags = _constant(values[0], "a flag") if values else ""
    if flags.strip(allowed):
        raise unsupported(f"the regular expression flag '{flags}'")
    return flags


def _extracting_regex(pattern: SqlValue, flags: str = "") -> Regex:
    """Translate a pattern for a function whose result depends on the extent of the match."""
    regex = translate_regex(_constant(pattern, "a regular expression"), ignores_case="i" in flags)
    if regex.is_ambiguous:
        raise unsupported("extracting or replacing with lazy quantifiers or overlapping alternatives")
    if regex.may_be_empty and "g" in flags and not pattern.placeholder:
        raise unsupported("finding all matches of a pattern that matches the empty string (use + instead of *)")
    return regex


def _group(text: SqlValue, regex: Regex, number: int) -> Sql:
    return Sql("regexp_extract_all({}, {}, {})[1]", text, Literal(regex.text), number)


def matching_substring(rules: TypeRules, *values: SqlValue) -> SqlValue:
    """Translate `substring(text FROM pattern)`, which returns the first group if there is one."""
    text, pattern = _strings(rules, "substring", *values)
    regex = _extracting_regex(pattern)
    return computed_value(_group(text, regex, min(regex.groups, 1)), STRING)


def _arguments(compiler: SqlCompiler, node: exp.Anonymous) -> list[SqlValue]:
    values = compiler.arguments(node)
    if any(value.type in INTEGERS for value in values[2:]):
        raise unsupported(f"{node.name} with a start position")
    return _strings(compiler.rules, node.name, *values)


def _regexp_like(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    text, pattern, *flags = _arguments(compiler, node)
    return _search("~*" if _flags(flags, "i") else "~", compiler.rules, text, pattern)


def _regexp_substr(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    text, pattern = _arguments(compiler, node)
    return computed_value(_group(text, _extracting_regex(pattern), 0), STRING)


def _regexp_count(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    text, pattern = _arguments(compiler, node)
    regex = Literal(_extracting_regex(pattern, "g").text)
    return computed_value(Sql("CAST(len(regexp_extract_all({}, {})) AS INTEGER)", text, regex), INT32)


def _regexp_match(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    text, pattern, *flags = _arguments(compiler, node)
    regex = _extracting_regex(pattern, _flags(flags, "i"))
    if regex.groups > GROUPS_MAX:
        raise unsupported(f"regexp_match with more than {GROUPS_MAX} groups")
    groups = joined(_group(SqlValue(Sql("s"), STRING), regex, number) for number in range(1, regex.groups + 1) or (0,))
    return computed_value(
        bind(Sql("if(regexp_matches(s, {}), [{}], NULL)", Literal(regex.text), groups), s=text.sql), ArrayType(STRING)
    )


def _regexp_split(rules: TypeRules, *values: SqlValue) -> SqlValue:
    text, pattern, *flags = _strings(rules, "regexp_split_to_array", *values)
    regex = Literal(_extracting_regex(pattern, "g" + _flags(flags, "i")).text)
    # DuckDB's own split would match ^ again after each separator. Text in PostgreSQL has no zero bytes.
    parts = Sql("string_split(regexp_replace(s, {}, chr(0), 'g'), chr(0))", regex)
    return computed_value(bind(with_reservation(f"{ELEMENT_BYTES} * strlen(s)", parts), s=text.sql), ArrayType(STRING))


def _regexp_replace(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    text, pattern, replacement, *options = _arguments(compiler, node)
    flags = _flags(options, "gi")
    # Empty matches have no effect if they are replaced with nothing.
    regex = _extracting_regex(pattern, flags if replacement.constant else flags.replace("g", ""))

    def reference(escape: re.Match[str]) -> str:
        if escape[1].isdigit():
            return escape[0] if int(escape[1]) <= regex.groups else ""
        return r"\0" if escape[1] == "&" else r"\\"

    rewrite = re.sub(r"\\([1-9&\\]?)", reference, _constant(replacement, "a replacement"))
    return computed_value(
        bind(replace_matches("s", Literal(regex.text), rewrite, replaces_all="g" in flags), s=text.sql), STRING
    )


PATTERN_NODES: dict[type, Callable[[SqlCompiler, Any], SqlValue]] = {
    **dict.fromkeys((exp.Like, exp.ILike, exp.Escape), _like_node),
    exp.SimilarTo: _similar,
}
PATTERN_OPERATORS = {
    **{symbol: partial(_search, symbol) for symbol in ("~", "~*", "!~", "!~*")},
    **{symbol: partial(_like, symbol) for symbol in ("~~", "~~*", "!~~", "!~~*")},
}
# fmt: off
PATTERN_FUNCTIONS = postgres_functions(
    "Patterns",
    value_function("regexp_split_to_array(s, pattern [, flags])", _regexp_split, "The parts between the matches."),
    set_function("regexp_split_to_table(s, pattern [, flags])",
        lambda workspace, *values: array_rows(workspace, _regexp_split(workspace.rules, *values))),
    bound_function("regexp_like(s, pattern [, flags])", _regexp_like, "Whether a part of s matches.",
        result_size=no_size, fallible=False),
    bound_function("regexp_substr(s, pattern)", _regexp_substr, "The first match.", has_longer_forms=True),
    bound_function("regexp_count(s, pattern)", _regexp_count, "The number of matches.", has_longer_forms=True),
    bound_function("regexp_match(s, pattern [, flags])", _regexp_match, "The groups of the first match, as an array."),
    bound_function("regexp_replace(s, pattern, replacement [, flags])", _regexp_replace,
        "Replaces the first match, or all with the flag `g`.", has_longer_forms=True, result_size=replaced_size),
)
# fmt: on
