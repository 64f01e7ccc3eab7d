"""String functions that have the same meaning in both dialects, and the limit on the growth of strings."""

from __future__ import annotations

import re
from functools import partial

from iotdb_cluster.table_sql.expressions.calls import Coercion, Dialects, Parameter, SqlCall, SqlScalarFunction
from iotdb_cluster.table_sql.expressions.result_sizes import (
    STRING_GROWTH_BYTES_MAX,
    padded_size,
    repeated_size,
    replaced_size,
    separated_size,
)
from iotdb_cluster.table_sql.expressions.tree import Literal, Sql, SqlText, joined
from iotdb_cluster.table_sql.expressions.types import BLOB, INT32, INT64, INTEGERS, STRING, STRING_TYPES
from iotdb_cluster.table_sql.expressions.values import failure
from iotdb_cluster.tables.errors import semantic_error


def string_parameter(name: str, *, optional: bool = False) -> Parameter:
    return Parameter(name, STRING_TYPES, STRING, optional=optional)


def limit_growth(name: str, growth: SqlText, sql: SqlText) -> Sql:
    """Return `sql`, or a failure in the rows where it would add more than the permitted number of bytes."""
    refusal = failure(f"{name} may lengthen a string by at most {STRING_GROWTH_BYTES_MAX} bytes")
    return Sql("CASE WHEN {growth} > {} THEN {refusal} ELSE {sql} END", growth, STRING_GROWTH_BYTES_MAX, refusal, sql)


def _pad(name: str, call: SqlCall) -> Sql:
    text, length, fill = (*call.sql, Sql("' '"))[:3]
    size = Sql("CAST(if({length} < 0, 0, {length}) AS INTEGER)", length)
    padded = Sql("if({fill} = '', left({text}, {size}), {name}({text}, {size}, {fill}))", fill, text, size, name)
    return limit_growth(name, Sql("({} - length({})) * least(strlen({}), 4)", length, text, fill), padded)


def _repeat(call: SqlCall) -> Sql:
    text, count = call.sql
    return limit_growth(
        "repeat",
        Sql("({} - 1) * strlen({})", count, text),
        Sql("if({text} = '' AND {count} > 0, '', repeat({text}, {count}))", text, count),
    )


def _split_part(call: SqlCall) -> Sql:
    text, delimiter, number = call.sql
    zero = failure(
        "the part number of split_part must not be zero", sqlstate=call.calendar.conventions.sqlstate("22023")
    )
    template = (
        "CASE WHEN {text} IS NULL OR {delimiter} IS NULL OR {number} IS NULL THEN NULL WHEN {number} = 0 THEN {zero} "
        "WHEN {delimiter} = '' THEN if({number} IN (1, -1), {text}, '') "
        "ELSE split_part({text}, {delimiter}, {number}) END"
    )
    return Sql(template, text, delimiter, number, zero)


def _concat_ws(call: SqlCall) -> Sql:
    separator, *lengths = (Sql("coalesce(strlen({}), 0)", text) for text in call.sql)
    growth = Sql(
        "{} * {separator} + {} - greatest({})", len(lengths) - 1, separator, joined(lengths, " + "), joined(lengths)
    )
    return limit_growth("concat_ws", growth, call.apply("concat_ws", *call.sql))


def _initcap(call: SqlCall) -> Sql:
    words = Sql(r"regexp_extract_all({}, '(?s)[\pL\p{{Nd}}]+|.')", call.sql[0])
    first = "if(starts_with(w, chr(223)), chr(223), upper(left(w, 1)))"  # ß has no capital at the start of a word
    return Sql("array_to_string(list_transform({}, lambda w: {} || lower(substr(w, 2))), '')", words, first)


def replace_matches(text: SqlText, pattern: Sql, replacement: str, *, replaces_all: bool) -> Sql:
    """Return SQL that replaces matches in a repeatable string. `replacement` is a constant in RE2's syntax."""
    options = ", 'g'" * replaces_all

    def replaced(new: str) -> Sql:
        return Sql("regexp_replace({text}, {pattern}, {}{options})", text, pattern, Literal(new), options)

    if len(replacement) <= 1 and not replaces_all:
        return replaced(replacement)
    kept, copies = Sql("strlen({})", replaced("")), len(re.findall(r"\\[0-9]", replacement))
    matches, matched_bytes = Sql("(strlen({}) - {})", replaced("."), kept), Sql("(strlen({}) - {})", text, kept)
    template = "{matches} * {} + {matched_bytes} * ({})"
    growth = Sql(template, matches, len(replacement.encode(errors="replace")), matched_bytes, copies - 1)
    return limit_growth("regexp_replace", growth, replaced(replacement)) if replacement else replaced("")


def _regexp_replace(call: SqlCall) -> Sql:
    replacement, flags = (*(value.constant for value in call.values[2:]), "")[:2]
    if replacement is None or flags is None or flags.strip("gi"):
        raise semantic_error("regexp_replace needs a constant replacement, and its flags can only be 'g' and 'i'")
    pattern = "'(?i)' || " * ("i" in flags) + call.sql[1]
    return replace_matches(call.sql[0], pattern, replacement, replaces_all="g" in flags)


_S, _N = string_parameter("s"), Parameter("n", INTEGERS, INT64)
_PADDING = (_S, _N, string_parameter("fill", optional=True))
_guarded = partial(SqlScalarFunction, fallible=True, repeats=True)

# fmt: off
STRING_FUNCTIONS = (
    SqlScalarFunction("left", (_S, _N), STRING, "left", "The first n characters, or all but the last -n.",
        "left(s, 2) -> 'pu', 'Fa', null", fallible=True),
    SqlScalarFunction("right", (_S, _N), STRING, "right", "The last n characters, or all but the first -n.",
        "right(s, -1) -> 'ump', 'an', null", fallible=True),
    _guarded("lpad", _PADDING, STRING, partial(_pad, "lpad"), "Pads on the left, or truncates, to n characters.",
        "lpad(s, 5, '0') -> '0pump', '00Fan', null", result_size=padded_size),
    _guarded("rpad", _PADDING, STRING, partial(_pad, "rpad"), "Pads on the right, or truncates, to n characters.",
        "rpad(s, 5, '.') -> 'pump.', 'Fan..', null", result_size=padded_size),
    _guarded("repeat", (_S, _N), STRING, _repeat, "n copies of s.", "repeat(s, 2) -> 'pumppump', 'FanFan', null",
        result_size=repeated_size),
    _guarded("split_part", (_S, string_parameter("delimiter"), _N), STRING, _split_part,
        "Part n, counted from 1, or from the end if negative; empty if there is none.",
        "split_part(s, 'u', 2) -> 'mp', '', null"),
    _guarded("concat_ws", (string_parameter("separator"), _S), STRING, _concat_ws,
        "Joins the strings that are not null with a separator.", "concat_ws('/', 'a', s) -> 'a/pump', 'a/Fan', 'a'",
        variadic=True, result_size=separated_size, coercion=Coercion.TO_TEXT),
    _guarded("regexp_replace", (_S, string_parameter("pattern"), string_parameter("replacement"),
        string_parameter("flags", optional=True)), STRING, _regexp_replace,
        r"Replaces the first match, or all with the flag `g`; `i` ignores case. `\1` inserts the first group.",
        "regexp_replace(s, '[pn]', '-', 'g') -> '-um-', 'Fa-', null", result_size=replaced_size),
    SqlScalarFunction("translate", (_S, string_parameter("old"), string_parameter("new")), STRING, "translate",
        "Replaces each character of old with the corresponding one of new, or removes it.",
        "translate(s, 'pa', 'b') -> 'bumb', 'Fn', null"),
    SqlScalarFunction("reverse", (_S,), STRING, "array_to_string(list_reverse(string_split({0}, '')), '')",
        "Reverses the characters.", "reverse(s) -> 'pmup', 'naF', null", repeats=True),
    SqlScalarFunction("initcap", (_S,), STRING, _initcap, "Capitalizes each word.", "initcap(s) -> 'Pump', 'Fan', null",
        repeats=True),
    SqlScalarFunction("ascii", (_S,), INT32, "ascii", "The first code point, or 0.", "ascii(s) -> 112, 70, null"),
    SqlScalarFunction("md5", (Parameter("s", (*STRING_TYPES, BLOB)),), STRING, "md5", "The MD5 hash in hexadecimal.",
        "left(md5(s), 4) -> 'cf82', 'add0', null", dialects=Dialects.POSTGRES),
)
# fmt: on
