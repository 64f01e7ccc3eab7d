"""The functions that are built from their arguments' values, and the tables of functions by name.

`bind` and `postgres` add the functions that read syntax.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from iotdb_cluster.common.errors import check
from iotdb_cluster.common.text_patterns import containing, ending_with, regex_patterns, starting_with
from iotdb_cluster.table_sql.expressions.calls import (
    NUMBER,
    REAL,
    TEST,
    Coercion,
    Dialects,
    Parameter,
    Ranks,
    SqlCall,
    SqlScalarFunction,
    SqlWindowFunction,
    TableSqlFunction,
    X,
    Y,
)
from iotdb_cluster.table_sql.expressions.nodes import rounding
from iotdb_cluster.table_sql.expressions.operators import compare
from iotdb_cluster.table_sql.expressions.result_sizes import (
    STRING_GROWTH_BYTES_MAX,
    concatenated_size,
    formatted_size,
    no_size,
    replaced_size,
)
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT32,
    INT64,
    INTEGERS,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
)
from iotdb_cluster.table_sql.expressions.values import bind, failure
from iotdb_cluster.table_sql.functions.aggregates.counts import COUNTS
from iotdb_cluster.table_sql.functions.aggregates.extremes import CHOSEN_ROWS, EXTREMES
from iotdb_cluster.table_sql.functions.aggregates.moments import MOMENTS, REGRESSIONS
from iotdb_cluster.table_sql.functions.aggregates.percentiles import PERCENTILES
from iotdb_cluster.table_sql.functions.aggregates.readings import COUNTER_DIFF, READING_AGGREGATES
from iotdb_cluster.table_sql.functions.aggregates.strings import STRING_AGGREGATES
from iotdb_cluster.table_sql.functions.aggregates.sums import SUMS
from iotdb_cluster.table_sql.functions.arrays import ARRAY_AGG
from iotdb_cluster.table_sql.functions.binary import BINARY_FUNCTIONS
from iotdb_cluster.table_sql.functions.java_format import SPECIFIER_BYTES_MAX, format_sql
from iotdb_cluster.table_sql.functions.moving import offset_value
from iotdb_cluster.table_sql.functions.strings import STRING_FUNCTIONS, limit_growth, string_parameter
from iotdb_cluster.tables.scans.terms import WHOLE_DOUBLES_FROM

SHARED = Parameter("x", shared=True)


def with_traits[Function: TableSqlFunction](functions: Iterable[Function], **traits: Any) -> tuple[Function, ...]:
    return tuple(replace(function, **traits) for function in functions)


def postgres_functions(subject: str, *functions: SqlScalarFunction) -> tuple[SqlScalarFunction, ...]:
    """Return these functions as records of the PostgreSQL dialect alone."""
    return with_traits(functions, dialects=Dialects.POSTGRES, subject=subject)


def functions_by_name[Function: TableSqlFunction](
    dialect: Dialects, functions: Iterable[Function]
) -> dict[str, Function]:
    """Return a dialect's functions by their names and aliases."""
    shared: dict[str, Function] = {}
    own: dict[str, Function] = {}
    for function in functions:
        if dialect in function.dialects:
            names = own if function.dialects is dialect else shared
            for name in (
                function.name,
                *function.aliases,
                *(function.table_aliases if dialect is Dialects.TABLE else ()),
            ):
                check(name not in names, f"two functions are named {name}")
                names[name] = function
    return shared | own


def _integer(name: str, *, optional: bool = False) -> Parameter:
    return Parameter(name, INTEGERS, INT64, optional=optional)


S = string_parameter("s")


def _sign(call: SqlCall) -> Sql:
    x, kind = call.sql[0], call.values[0].type
    sign = Sql("CAST(sign({}) AS {})", x, SQL_TYPES[kind])
    return Sql("CASE WHEN isnan({x}) THEN {x} ELSE {} END", x, sign) if kind in FLOATS else sign


def _extreme_argument(name: str, call: SqlCall) -> Sql:
    if call.values[0].type is not FLOAT:
        return call.apply(name, *call.sql)
    # With FLOAT arguments, DuckDB drops the sign of a zero.
    return Sql("CAST({} AS FLOAT)", call.apply(name, *(Sql("CAST({} AS DOUBLE)", x) for x in call.sql)))


def _round(call: SqlCall) -> Sql:
    x, *places = call.sql
    scale = Sql("pow(10, {})", places[0]) if places else Sql("1")
    # DuckDB's cast rounds half to even.
    template = "CASE WHEN abs({x} * {scale}) < {} THEN CAST({x} * {scale} AS BIGINT) / {scale} ELSE {x} END"
    return rounding(Sql(template, x, scale, WHOLE_DOUBLES_FROM), x, *places)


def _bytes(text: str) -> int:
    return len(text.encode(errors="replace"))


def _concat(call: SqlCall) -> Sql:
    sql = Sql("concat({})", joined(call.sql))
    variable = [value.sql for value in call.values if not value.is_constant]
    sizes = [_bytes(value.constant) for value in call.values if value.is_constant]
    fixed = sum(sizes)
    if len(variable) == len(call.values):
        sql = Sql("CASE WHEN coalesce({}) IS NOT NULL THEN {} END", joined(variable), sql)
    if len(variable) <= 1 and fixed <= STRING_GROWTH_BYTES_MAX:
        return sql
    lengths = [Sql("coalesce(strlen({}), 0)", text) for text in variable] or [Sql("0")]
    longest = Sql("greatest({}, {})", max(sizes, default=0), joined(lengths))
    return limit_growth("concat", Sql("{} + {} - {}", fixed, joined(lengths, " + "), longest), sql)


def _replace(call: SqlCall) -> Sql:
    text, old, new = (*call.sql, Sql("''"))[:3]
    sql = Sql("replace({}, {}, {})", text, old, new)
    constants = [*(value.constant for value in call.values[1:]), ""]
    if len(call.values) == 2 or (None not in constants and _bytes(constants[1]) <= _bytes(constants[0])):
        return sql
    matches = Sql("(strlen({text}) - strlen(replace({text}, {old}, ''))) // greatest(strlen({old}), 1)", text, old)
    return limit_growth("replace", Sql("{} * (strlen({}) - strlen({}))", matches, new, old), sql)


def _substring(call: SqlCall) -> Sql:
    """Return SQL for a standard substring. A negative start lies before the string; DuckDB counts it from the end."""
    text, start, *length = call.sql

    def clamped(position: Sql) -> Sql:
        return Sql("least(greatest({}, 1), 2147483647)", position)

    if not length:
        return Sql("CASE WHEN {} IS NOT NULL THEN substring({}, {}) END", start, text, clamped(start))
    negative = failure(
        "the length of a substring must not be negative", sqlstate=call.calendar.conventions.sqlstate("22011")
    )
    end = clamped(Sql("CAST({} AS HUGEINT) + {}", start, length[0]))
    template = (
        "CASE WHEN {text} IS NULL OR {start} IS NULL OR {length} IS NULL THEN NULL "
        "WHEN {length} < 0 THEN {negative} "
        "ELSE substring({text}, {clamped}, CAST({end} AS BIGINT) - {clamped}) END"
    )
    return Sql(template, text, start, length[0], negative, clamped(start), end)


def _length(call: SqlCall) -> Sql:
    return Sql("CAST({}({}) AS INTEGER)", "octet_length" if call.values[0].type is BLOB else "length", call.sql[0])


def _if(call: SqlCall) -> Sql:
    test, then, otherwise = (*call.sql, Sql("NULL"))[:3]
    return Sql("CASE WHEN {} THEN {} ELSE {} END", test, then, otherwise)


def _nullif(call: SqlCall) -> Sql:
    x, y = call.values
    return Sql("CASE WHEN {} THEN NULL ELSE {} END", compare("=", x, y, call.calendar), x)


def _offset(name: str) -> Callable[[SqlCall], Sql]:
    def build(call: SqlCall) -> Sql:
        arguments = call.sql
        if len(arguments) > 1 and (not call.values[1].is_constant or call.values[1].constant < 0):
            refusal = failure(f"the offset of {name} must not be negative")
            arguments[1] = bind(Sql("CASE WHEN n < 0 THEN {} ELSE n END", refusal), n=arguments[1])
        return call.apply(name, *arguments)

    return build


def _math(name: str, description: str, results: str, argument: str = "x", **traits: Any) -> SqlScalarFunction:
    return SqlScalarFunction(name, (REAL,), DOUBLE, name, description, f"{name}({argument}) -> {results}", **traits)


_of_row = partial(SqlWindowFunction, accepts=("IGNORE NULLS",))
_CHARACTERS = string_parameter("characters", optional=True)
_OFFSET = (SHARED, _integer("offset", optional=True), Parameter("default", shared=True, optional=True))
_BITS = (Parameter("x", INTEGERS, INT64), Parameter("y", INTEGERS, INT64))

# fmt: off
_NUMBERS = (
    SqlScalarFunction("abs", (NUMBER,), None, "abs", "Absolute value.", "abs(x) -> 0.5, 0.0, 1.0", fallible=True),
    SqlScalarFunction("sign", (NUMBER,), None, _sign, "-1, 0 or 1.", "sign(x) -> -1.0, 0.0, 1.0", repeats=True),
    _math("ceil", "Rounds up. Also `ceiling`.", "1.0, 1.0, 2.0", "x + 1", aliases=("ceiling",)),
    _math("floor", "Rounds down.", "-1.0, 0.0, 1.0"),
    SqlScalarFunction("round", (REAL, _integer("places", optional=True)), DOUBLE, _round, "Rounds half to even.",
        "round(n / 4.0) -> 1.0, 1.0, 2.0", repeats=True),
    _math("trunc", "Rounds towards zero.", "0.0, 1.0, 2.0", "x + 1"),
    SqlScalarFunction("isnan", (REAL,), BOOLEAN, "isnan", "Whether x is NaN.", "isnan(ln(x)) -> true, false, false",
        dialects=Dialects.TABLE),
    SqlScalarFunction("isfinite", (REAL,), BOOLEAN, "isfinite", "Whether x is neither NaN nor infinite.",
        "isfinite(ln(x)) -> false, false, true", dialects=Dialects.TABLE),
    _math("cbrt", "Cube root.", "-0.794, 0.0, 1.0"),
    _math("sqrt", "Square root.", "nan, 0.0, 1.0"),
    _math("ln", "Natural logarithm.", "nan, -inf, 0.0"),
    _math("log2", "Binary logarithm.", "2.0, 2.0, 3.322", "n", dialects=Dialects.TABLE),
    _math("log10", "Decimal logarithm.", "0.602, 0.602, 1.0", "n"),
    _math("exp", "e to the power of x.", "0.607, 1.0, 2.718"),
    SqlScalarFunction("power", (REAL, replace(REAL, name="y")), DOUBLE, "pow", "x to the power of y. Also `pow`.",
        "power(n, 2) -> 16.0, 16.0, 100.0", aliases=("pow",)),
    _math("sin", "Sine of radians.", "-0.479, 0.0, 0.841"),
    _math("cos", "Cosine of radians.", "0.878, 1.0, 0.54"),
    _math("tan", "Tangent of radians.", "-0.546, 0.0, 1.557"),
    _math("asin", "Inverse sine.", "-0.524, 0.0, 1.571"),
    _math("acos", "Inverse cosine.", "2.094, 1.571, 0.0"),
    _math("atan", "Inverse tangent.", "-0.464, 0.0, 0.785"),
    SqlScalarFunction("atan2", (replace(REAL, name="y"), REAL), DOUBLE, "atan2",
        "The angle of the point (x, y) in radians.", "atan2(1, x) -> 2.034, 1.571, 0.785"),
    _math("sinh", "Hyperbolic sine.", "-0.521, 0.0, 1.175"),
    _math("cosh", "Hyperbolic cosine.", "1.128, 1.0, 1.543"),
    _math("tanh", "Hyperbolic tangent.", "-0.462, 0.0, 0.762"),
    _math("degrees", "Converts radians to degrees.", "-28.648, 0.0, 57.296"),
    _math("radians", "Converts degrees to radians.", "0.07, 0.07, 0.175", "n"),
    SqlScalarFunction("pi", (), DOUBLE, "pi", "The constant π.", "pi() -> 3.142, 3.142, 3.142"),
    SqlScalarFunction("e", (), DOUBLE, lambda _: Sql("exp(1)"), "Euler's number.", "e() -> 2.718, 2.718, 2.718",
        dialects=Dialects.TABLE),
    SqlScalarFunction("bitwise_and", _BITS, INT64, "{0} & {1}", "Bitwise AND.", "bitwise_and(n, 6) -> 4, 4, 2",
        dialects=Dialects.TABLE),
    SqlScalarFunction("bitwise_or", _BITS, INT64, "{0} | {1}", "Bitwise OR.", "bitwise_or(n, 6) -> 6, 6, 14",
        dialects=Dialects.TABLE),
    SqlScalarFunction("bitwise_xor", _BITS, INT64, "xor", "Bitwise exclusive OR.", "bitwise_xor(n, 6) -> 2, 2, 12",
        dialects=Dialects.TABLE),
    SqlScalarFunction("bitwise_not", _BITS[:1], INT64, "~{0}", "Bitwise NOT.", "bitwise_not(n) -> -5, -5, -11",
        dialects=Dialects.TABLE),
)
_STRINGS = (
    SqlScalarFunction("length", (Parameter("s", (*STRING_TYPES, BLOB)),), INT32, _length,
        "Number of characters, or bytes of a BLOB. Also `char_length`.", "length(s) -> 4, 3, null",
        aliases=("char_length", "character_length"), result_size=no_size),
    SqlScalarFunction("upper", (S,), STRING, "upper", "Converts to upper case.", "upper(s) -> 'PUMP', 'FAN', null",
        case="upper"),
    SqlScalarFunction("lower", (S,), STRING, "lower", "Converts to lower case.", "lower(s) -> 'pump', 'fan', null",
        case="lower"),
    SqlScalarFunction("trim", (S, _CHARACTERS), STRING, "trim",
        "Removes spaces, or these characters, from both ends. Also "
        "`trim([BOTH, LEADING or TRAILING] characters FROM s)`.", "trim(s, 'pn') -> 'um', 'Fa', null",
        dialects=Dialects.TABLE),
    SqlScalarFunction("ltrim", (S, _CHARACTERS), STRING, "ltrim", "Trims the start.",
        "ltrim(s, 'p') -> 'ump', 'Fan', null"),
    SqlScalarFunction("rtrim", (S, _CHARACTERS), STRING, "rtrim", "Trims the end.",
        "rtrim(s, 'p') -> 'pum', 'Fan', null"),
    SqlScalarFunction("concat", (S,), STRING, _concat, "Joins the strings that are not null; null if all are.",
        "concat(s, '!') -> 'pump!', 'Fan!', '!'", variadic=True, fallible=True, repeats=True,
        result_size=concatenated_size),
    SqlScalarFunction("substring", (S, _integer("start"), _integer("length", optional=True)), STRING, _substring,
        "Counts from 1. Also `substr`, and `substring(s FROM start FOR length)`.",
        "substring(s, 2, 2) -> 'um', 'an', null", fallible=True, repeats=True, aliases=("substr",)),
    SqlScalarFunction("replace", (S, string_parameter("old"), string_parameter("new", optional=True)), STRING, _replace,
        "Replaces or removes every occurrence.", "replace(s, 'p', 'pp') -> 'ppumpp', 'Fan', null", fallible=True,
        repeats=True, result_size=replaced_size),
    SqlScalarFunction("strpos", (S, string_parameter("part")), INT32, "CAST(strpos({0}, {1}) AS INTEGER)",
        "Position of the first occurrence, or 0. Also `position(part IN s)`.", "strpos(s, 'm') -> 3, 0, null",
        result_size=no_size, implies=containing),
    SqlScalarFunction("strcmp", (S, string_parameter("other")), INT32,
        "CAST({0} > {1} AS INTEGER) - CAST({0} < {1} AS INTEGER)", "-1, 0 or 1, in the order of code points.",
        "strcmp(s, 'pump') -> 0, -1, null", repeats=True, dialects=Dialects.TABLE),
    SqlScalarFunction("starts_with", (S, string_parameter("prefix")), BOOLEAN, "starts_with", "Tests the start.",
        "starts_with(s, 'pu') -> true, false, null", result_size=no_size, implies=starting_with),
    SqlScalarFunction("ends_with", (S, string_parameter("suffix")), BOOLEAN, "ends_with", "Tests the end.",
        "ends_with(s, 'an') -> false, true, null", dialects=Dialects.TABLE, result_size=no_size, implies=ending_with),
    SqlScalarFunction("regexp_like", (S, string_parameter("pattern")), BOOLEAN, "regexp_full_match",
        "Whether the whole string matches. The syntax is RE2's: no lookaround or backreferences.",
        "regexp_like(s, '[a-z]+') -> true, false, null", result_size=no_size, implies=regex_patterns),
    SqlScalarFunction("regexp_extract", (S, string_parameter("pattern"), Parameter("group", (INT32,), optional=True)),
        STRING, "regexp_extract", "The first match, or a constant group of it; empty if there is none.",
        "regexp_extract(s, 'u(.)', 1) -> 'm', '', null", fallible=True, dialects=Dialects.TABLE),
)
_GENERAL = (
    SqlScalarFunction("coalesce", (SHARED,), None, "coalesce", "The first argument that is not null. Also `ifnull`.",
        "coalesce(s, '-') -> 'pump', 'Fan', '-'", variadic=True, table_aliases=("ifnull",)),
    SqlScalarFunction("nullif", (X, Y), None, _nullif, "Null if x equals y, otherwise x.",
        "nullif(n, 4) -> null, null, 10", repeats=True, coercion=Coercion.AS_COMPARED),
    SqlScalarFunction("if", (TEST, SHARED, replace(SHARED, name="y", optional=True)), None, _if,
        "x if the condition is true, otherwise y or null.", "if(x > 0, n, 0) -> 0, 0, 10", dialects=Dialects.TABLE),
    SqlScalarFunction("greatest", (SHARED,), None, partial(_extreme_argument, "greatest"),
        "The greatest argument that is not null.", "greatest(n, 5) -> 5, 5, 10", variadic=True),
    SqlScalarFunction("least", (SHARED,), None, partial(_extreme_argument, "least"),
        "The least argument that is not null.", "least(n, 5) -> 4, 4, 5", variadic=True),
    SqlScalarFunction("format", (string_parameter("template"), X), STRING, format_sql,
        "Fills a constant template with Java's specifiers: `%s`, `%b`, `%d`, `%x`, `%o`, `%f`, `%e`, and those "
        "of times, such as `%tF`.", "format('%03d %s', n, s) -> '004 pump', '004 Fan', '010 null'", variadic=True,
        fallible=True, repeats=True, result_size=formatted_size(SPECIFIER_BYTES_MAX)),
    SqlScalarFunction("diff", (REAL, Parameter("skip_nulls", (BOOLEAN,), optional=True)), DOUBLE, None,
        "x minus its value in the device's [previous row](table-select.md#row-order). By default, rows where x is "
        "null are skipped.", "diff(n) -> null, 0.0, 6.0",
        fallible=True, dialects=Dialects.TABLE, reads_previous_row=True),
)
_WINDOW = (
    SqlWindowFunction("row_number", (), INT64, "row_number", "Position in the partition, from 1.",
        "row_number() OVER (ORDER BY time) -> 1, 2, 3", ranks=Ranks.DISTINCT),
    SqlWindowFunction("rank", (), INT64, "rank", "Rank with gaps after ties.", "rank() OVER (ORDER BY n) -> 1, 1, 3",
        ranks=Ranks.EQUAL),
    SqlWindowFunction("dense_rank", (), INT64, "dense_rank", "Rank without gaps.",
        "dense_rank() OVER (ORDER BY n) -> 1, 1, 2", ranks=Ranks.EQUAL),
    SqlWindowFunction("percent_rank", (), DOUBLE, "percent_rank", "(rank - 1) / (rows - 1).",
        "percent_rank() OVER (ORDER BY n) -> 0.0, 0.0, 1.0"),
    SqlWindowFunction("cume_dist", (), DOUBLE, "cume_dist", "Fraction of the rows up to and including this row's ties.",
        "cume_dist() OVER (ORDER BY n) -> 0.667, 0.667, 1.0"),
    SqlWindowFunction("ntile", (_integer("buckets"),), INT64, "ntile", "Bucket of the row, from 1.",
        "ntile(2) OVER (ORDER BY time) -> 1, 1, 2"),
    _of_row("lag", _OFFSET, None, _offset("lag"), "x in an earlier row.", "lag(n) OVER (ORDER BY time) -> null, 4, 4",
        from_neighbors=partial(offset_value, -1)),
    _of_row("lead", _OFFSET, None, _offset("lead"), "x in a later row.",
        "lead(n, 1, 0) OVER (ORDER BY time) -> 4, 10, 0", from_neighbors=partial(offset_value, 1)),
    _of_row("first_value", (X,), None, "first_value", "x in the first row of the frame.",
        "first_value(n) OVER (ORDER BY time) -> 4, 4, 4", end="first"),
    _of_row("last_value", (X,), None, "last_value", "x in the last row of the frame.",
        "last_value(s) IGNORE NULLS OVER (ORDER BY time) -> 'pump', 'Fan', 'Fan'", end="last"),
    _of_row("nth_value", (X, _integer("n")), None, "nth_value", "x in row n of the frame, from 1.",
        "nth_value(x, 2) OVER (ORDER BY time) -> null, 0.0, 0.0"),
)
# fmt: on

_SCALARS = (
    *with_traits(_NUMBERS, subject="Numbers"),
    *with_traits((*_STRINGS, *STRING_FUNCTIONS), subject="Strings"),
    *with_traits(BINARY_FUNCTIONS, dialects=Dialects.TABLE),
    *_GENERAL,
    COUNTER_DIFF,
)
_AGGREGATES = (
    *(*COUNTS, *SUMS, *EXTREMES, *MOMENTS, *CHOSEN_ROWS, *PERCENTILES, *REGRESSIONS),
    *(*READING_AGGREGATES, *STRING_AGGREGATES, ARRAY_AGG),
)
VALUE_FUNCTIONS = (*_SCALARS, *_AGGREGATES, *_WINDOW)
# The functions of table sessions, for translations that build on them.
SCALARS = functions_by_name(Dialects.TABLE, _SCALARS)
AGGREGATES = functions_by_name(Dialects.TABLE, _AGGREGATES)
WINDOWS = functions_by_name(Dialects.TABLE, _WINDOW)
