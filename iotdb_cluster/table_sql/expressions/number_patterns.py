"""Translates `to_char` of a number, for patterns of digits, group separators and a decimal point."""

from __future__ import annotations

import re

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOAT, FLOATS, SQL_TYPES, STRING, DecimalType, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, failure

PATTERN_DIGITS_MAX = 30
_PATTERN = re.compile(
    r"(?P<compact>FM)?(?P<sign>S)?(?P<whole>[90](?:[,G]?[90])*)(?:[.D](?P<fraction>0+9*|9+))?(?P<unit> ?%)?"
)
_SIGNIFICANT_DIGITS: dict[Type, int] = {FLOAT: 6, DOUBLE: 15}


def format_number(value: SqlValue, pattern: str, rules: TypeRules) -> SqlValue:
    """Format a number as PostgreSQL does. A 9 is a digit that may be omitted, a 0 one that may not."""
    match = _PATTERN.fullmatch(pattern.upper())
    if match is None or len(pattern) > PATTERN_DIGITS_MAX:
        raise unsupported(f"the number pattern '{pattern}' (write one like 'FM9,990.00')")
    whole, fraction = match["whole"].replace("G", ","), match["fraction"] or ""
    digits, scale = whole.replace(",", ""), len(fraction)
    if value.type in FLOATS:
        rounded = Sql("printf('%.{}f', {})", scale, value)
    else:
        rounded = Sql("CAST(CAST({} AS {}) AS VARCHAR)", rules.cast(value, STRING), SQL_TYPES[DecimalType(scale)])
    required = max(len(digits.lstrip("9")), 0 if scale else 1)
    padded = f"lpad(lpad(w, CAST(greatest(length(w), {required}) AS INTEGER), '0'), {len(digits)}, ' ')"
    groups = "".join(f"(.{{{len(group)}}})" for group in whole.split(","))
    numbers = list(map(str, range(whole.count(",") + 1)))
    integer = bind(
        " || ',' || ".join(f"g['{n}']" for n in numbers), g=f"regexp_extract({padded}, '{groups}', {numbers})"
    )
    integer, decimals = Sql("ltrim({}, ' ,')", integer), Sql("f")
    if match["compact"]:
        decimals = Sql("left(f, greatest(length(rtrim(f, '0')), {}))", fraction.count("0"))
        integer = Sql("if(w || {} = '' AND {} = 0, '0', {})", decimals, required, integer)
    overflow = re.sub("[09]", "#", whole + "." * bool(scale) + fraction)
    template = "if(length(w) > {}, '{overflow}', {integer} || '{}' || {decimals})"
    text = Sql(template, len(digits), overflow, integer, "." * bool(scale), decimals)
    text = Sql("if(s[1] = '-', '-', '{}') || {}", "+" * bool(match["sign"]), text)
    text = text if match["compact"] else Sql("lpad({}, {}, ' ')", text, len(overflow) + 1)
    if value.type in FLOATS:  # PostgreSQL would shorten the pattern
        is_imprecise = f"{scale} > 0 AND greatest(length(w), 1) + {scale} > {_SIGNIFICANT_DIGITS[value.type]}"
        refusal = failure("to_char cannot show this number with so many digits: ", "s")
        text = Sql("CASE WHEN w IN ('nan', 'inf') OR {} THEN {} ELSE {} END", is_imprecise, refusal, text)
    text = bind(
        Sql("{} || '{}'", text, match["unit"] or ""), w="ltrim(split_part(s, '.', 1), '-0')", f="split_part(s, '.', 2)"
    )
    return computed_value(bind(Sql("CASE WHEN s IS NOT NULL THEN {} END", text), s=rounded), STRING)
