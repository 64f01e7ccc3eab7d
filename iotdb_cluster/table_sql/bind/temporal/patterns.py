"""Translates `to_char`, `to_timestamp` and `to_date`, which format and parse values by PostgreSQL's patterns."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from zoneinfo import ZoneInfo

from sqlglot import exp

from iotdb_cluster.common.time_units import HOUR_US, MINUTE_US, SECOND_US
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.temporal.constructors import clock_from_fields, date_from_fields, from_epoch, within
from iotdb_cluster.table_sql.bind.temporal.fields import utc_offset
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.system_access import CALL_PYTHON
from iotdb_cluster.table_sql.expressions.temporal.arguments import constant_text, time_argument
from iotdb_cluster.table_sql.expressions.temporal.bins import unit_bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    EPOCH_DAY,
    ZERO,
    combine,
    instant_from,
    micros_of,
    modulo,
    time_failure,
    to_instant,
    to_local,
    with_repeatable,
)
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_of
from iotdb_cluster.table_sql.expressions.temporal.preimages import SortedText, conversion
from iotdb_cluster.table_sql.expressions.temporal.zones import abbreviation_at
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Literal, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DOUBLE,
    DURATION,
    FLOAT,
    FLOATS,
    INT16,
    INT64,
    INTERVAL,
    LOCAL_TIMESTAMP,
    NUMBERS,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TIME_OF_DAY,
    DecimalType,
    Type,
    is_numeric,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, bind, computed_value, constant, failure, widen
from iotdb_cluster.tables.errors import semantic_error

PATTERN_CHARS_MAX = 200
_NAMED_PERIODS = {  # by the fields of a pattern
    frozenset(fields): unit
    for month in ("MM", "MON", "MONTH")
    for unit, fields in {"year": ["YYYY"], "month": ["YYYY", month], "day": ["YYYY", month, "DD"]}.items()
}
_SORTED_FIELDS = {"YYYY": "{0:04}", "MM": "{1:02}", "DD": "{2:02}", "HH24": "{3:02}", "MI": "{4:02}", "SS": "{5:02}"}

# The SQL and the number of digits of each numeric field of the wall-clock time or interval `w`.
_CLOCK_NUMBERS = {
    "HH24": ("hour(w)", 2),
    **dict.fromkeys(("HH12", "HH"), ("if(hour(w) % 12 = 0, 12, hour(w) % 12)", 2)),
    "MI": ("minute(w)", 2),
    "SS": ("second(w)", 2),
    **dict.fromkeys(("SSSS", "SSSSS"), ("hour(w) * 3600 + minute(w) * 60 + second(w)", 1)),
}
_FRACTION_DIGITS = {"MS": 3, "US": 6, **{f"FF{digits}": digits for digits in range(1, 7)}}
_NUMBERS = {
    **_CLOCK_NUMBERS,
    **{name: (f"microsecond(w) % {SECOND_US} // {10 ** (6 - n)}", n) for name, n in _FRACTION_DIGITS.items()},
    **{"YYY"[:digits]: (f"year(w) % {10**digits}", digits) for digits in (1, 2, 3)},
    **{"IYY"[:digits]: (f"isoyear(w) % {10**digits}", digits) for digits in (1, 2, 3)},
    "YYYY": ("year(w)", 4),
    "IYYY": ("isoyear(w)", 4),
    "CC": ("century(w)", 2),
    "Q": ("quarter(w)", 1),
    "MM": ("month(w)", 2),
    "WW": ("(dayofyear(w) + 6) // 7", 2),
    "IW": ("week(w)", 2),
    "W": ("(day(w) + 6) // 7", 1),
    "DDD": ("dayofyear(w)", 3),
    "IDDD": ("week(w) * 7 - 7 + isodow(w)", 3),
    "DD": ("day(w)", 2),
    "D": ("dayofweek(w) + 1", 1),
    "ID": ("isodow(w)", 1),
    "J": ("CAST(w AS DATE) - DATE '1970-01-01' + 2440588", 1),
}
_WORDS = {
    "MONTH": "monthname(w)",
    "MON": "left(monthname(w), 3)",
    "DAY": "dayname(w)",
    "DY": "left(dayname(w), 3)",
    **dict.fromkeys(("AM", "PM"), "if(hour(w) < 12, 'AM', 'PM')"),
    **dict.fromkeys(("A.M.", "P.M."), "if(hour(w) < 12, 'A.M.', 'P.M.')"),
    **dict.fromkeys(("AD", "BC"), "'AD'"),
    **dict.fromkeys(("A.D.", "B.C."), "'A.D.'"),
}
_OFFSET_HOURS = f"printf('%s%02d', if(o < 0, '-', '+'), abs(o) // {HOUR_US})"
_OFFSET_MINUTES = f"printf('%02d', abs(o) // {MINUTE_US} % 60)"
_OFFSETS = {
    "TZH": _OFFSET_HOURS,
    "TZM": _OFFSET_MINUTES,
    "OF": f"{_OFFSET_HOURS} || if(o % {HOUR_US} = 0, '', ':' || {_OFFSET_MINUTES})",
}
_HOUR_FIELDS = {"HH", "HH12", "HH24", "AM", "PM", "A.M.", "P.M."}
_INTERVAL_FIELDS = {*_CLOCK_NUMBERS, *_FRACTION_DIGITS, "YYYY", "MM", "DD"}
_NAMES = (*_NUMBERS, *_WORDS, *_OFFSETS, "TZ", "RM", "FX", "Y,YYY")
_SPELLINGS = sorted((*_NAMES, *map(str.lower, _NAMES), "Month", "Mon", "Day", "Dy"), key=len, reverse=True)
_TOKEN = re.compile(
    rf"(?P<prefix>FM|fm|TM|tm)?(?:(?P<name>{'|'.join(map(re.escape, _SPELLINGS))})(?P<suffix>TH|th|SP)?"
    r'|"(?P<quoted>(?:\\.|[^"])*)"?|(?:\\(?="))?(?P<character>.)|\Z)',
    re.DOTALL,
)
_MONTHS = "january february march april may june july august september october november december".split()  # noqa: SIM905
# The field that each pattern sets when parsing.
_PARSED_FIELDS = {
    **dict.fromkeys(("YYYY", "YY"), "year"),
    **dict.fromkeys(("MM", "MON", "MONTH"), "month"),
    **dict.fromkeys(("HH24", "HH12", "HH"), "hour"),
    **dict.fromkeys(("AM", "PM"), "half"),
    **dict.fromkeys(_FRACTION_DIGITS, "fraction"),
    **{name: name for name in ("DD", "MI", "SS", "TZH", "TZM")},
}
_PARSED_WORDS = {"MONTH": _MONTHS, "MON": [month[:3] for month in _MONTHS], "AM": ["am", "pm"], "PM": ["am", "pm"]}
PATTERN_DIGITS_MAX = 30
_PATTERN = re.compile(
    r"(?P<compact>FM)?(?P<sign>S)?(?P<whole>[90](?:[,G]?[90])*)(?:[.D](?P<fraction>0+9*|9+))?(?P<unit> ?%)?"
)
_SIGNIFICANT_DIGITS: dict[Type, int] = {FLOAT: 6, DOUBLE: 15}


def _pattern(value: SqlValue, rules: TypeRules, sample: str) -> str:
    pattern = constant_text(value, rules, "a pattern", sample)
    if len(pattern) > PATTERN_CHARS_MAX:
        raise semantic_error(f"a pattern may have at most {PATTERN_CHARS_MAX} characters")
    return pattern


def _literal_text(token: re.Match[str]) -> str:
    return token["character"] or re.sub(r"\\(.)", r"\1", token["quoted"] or "")


def to_char(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    rules, calendar = compiler.rules, compiler.workspace.calendar
    value, pattern = compiler.arguments(node)
    if value.type in (*NUMBERS, INT16) or is_numeric(value.type):
        return format_number(value, _pattern(pattern, rules, "990.99"), rules)
    value = time_argument(value, rules, "to_char", INTERVAL, TIME_OF_DAY, DURATION)
    if value.type in (TIME_OF_DAY, DURATION):
        value = interval_of(ZERO, ZERO, micros_of(value, calendar))
    elif value.type is DATE:
        value = to_instant(value, calendar)
    tokens = [token for token in _TOKEN.finditer(_pattern(pattern, rules, "HH24:MI")) if token[0]]
    names = {token["name"].upper() for token in tokens if token["name"]}
    pieces = [_format_field(token, value.type) if token["name"] else Literal(_literal_text(token)) for token in tokens]
    if not pieces:
        return widen(NULL, STRING)
    text = Sql("WHEN w IS NOT NULL THEN concat({})", joined(pieces))
    if value.type is INTERVAL:
        return computed_value(bind(Sql("CASE {} END", text), w=value.sql), STRING)

    def build(time: SqlValue) -> SqlValue:
        offset = utc_offset(time, calendar) if names & _OFFSETS.keys() else ZERO
        sql = Sql("CASE WHEN year(w) < 1 THEN {} {} END", failure("to_char does not support years before 1"), text)
        zone = {"z": _zone_abbreviation(time, rules)} if "TZ" in names else {}
        return computed_value(
            bind(sql, w=Sql("make_timestamp({})", to_local(time, calendar)), o=offset.sql, **zone), STRING
        )

    result = with_repeatable([value], build)
    if layout := _sorted_layout(tokens):
        result = follows(result, value, *conversion(value.type, LOCAL_TIMESTAMP, calendar), SortedText(layout))
    if names & {"SS", "SSSS", "SSSSS", *_FRACTION_DIGITS} or not result.sql.is_portable:
        return result
    is_padded = not any("FM" in token[0].upper() for token in tokens)  # otherwise 111 may be two dates
    if is_padded and (period := _NAMED_PERIODS.get(frozenset(names))):
        return compiler.workspace.time_keys.record_name(result, value, period, calendar)
    unit = "minute" if "MI" in names else "hour" if names & _HOUR_FIELDS else "day"
    return compiler.workspace.time_keys.record_steps(result, value, unit_bins(unit, calendar, value.sql))


def _sorted_layout(tokens: Sequence[re.Match[str]]) -> str:
    """Return a pattern as a layout for `str.format` if its texts sort like their times, and else an empty string."""
    fields = [token[0].upper() for token in tokens if token["name"]]
    if not fields or fields != list(_SORTED_FIELDS)[: len(fields)]:
        return ""
    return "".join(
        _SORTED_FIELDS[token[0].upper()] if token["name"] else re.sub("([{}])", r"\1\1", _literal_text(token))
        for token in tokens
    )


def _zone_abbreviation(time: SqlValue, rules: TypeRules) -> Sql:
    zone = rules.calendar.zone
    if time.type is LOCAL_TIMESTAMP or str(zone) in ("UTC", "Etc/UTC"):
        return Literal("" if time.type is LOCAL_TIMESTAMP else "UTC")
    if not isinstance(zone, ZoneInfo):
        raise unsupported("the pattern TZ of to_char in a time zone that is not a region")
    name = rules.system.register(abbreviation_at, lambda micros: micros[0] and abbreviation_at(zone, int(micros[0])))
    return Sql("{}('{}', [CAST({} AS VARCHAR)])", CALL_PYTHON, name, micros_of(time, rules.calendar))


def _format_field(token: re.Match[str], kind: Type) -> str:
    spelling, prefix = token["name"], (token["prefix"] or "").upper()
    name = spelling.upper()
    if kind is INTERVAL and name not in _INTERVAL_FIELDS:
        raise unsupported(f"the pattern {spelling} for an interval")
    if name in _NUMBERS:
        number, digits = _NUMBERS[name]
        digits = 1 if prefix == "FM" and name not in _FRACTION_DIGITS else digits
        sql = f"printf('%0{digits}d', {number})"
        if kind is INTERVAL and name not in (*_FRACTION_DIGITS, "DD"):  # the sign does not count as a digit
            sql = f"if({number} < 0, '-', '') || printf('%0{digits}d', abs({number}))"
        if token["suffix"] in ("TH", "th"):
            ending = f"if(abs({number}) % 100 // 10 = 1, 'th', coalesce(['st', 'nd', 'rd'][abs({number}) % 10], 'th'))"
            sql += f" || upper({ending})" if token["suffix"] == "TH" else f" || {ending}"
        return sql
    if name in _OFFSETS and not prefix:
        return _OFFSETS[name]
    if name == "TZ":
        sql = "z"
    elif name in _WORDS:
        sql = f"rpad({_WORDS[name]}, 9, ' ')" if name in ("MONTH", "DAY") and not prefix else _WORDS[name]
    else:
        raise unsupported(f"the pattern {token[0]} of to_char")
    return f"upper({sql})" if spelling.isupper() else f"lower({sql})" if spelling.islower() else sql


def _input_syntax(pattern: str) -> tuple[str, list[str]]:
    """Return a regular expression for the lower-case inputs of a pattern, and the pattern's name for each group.

    It accepts less than PostgreSQL, which guesses at malformed input. The input may end before the pattern does,
    or go on after a space or a T.
    """
    tokens = [token for token in _TOKEN.finditer(pattern) if token[0]]
    pieces, names = [], list[str]()
    for token, following in zip(tokens, [*tokens[1:], None], strict=False):
        name = (token["name"] or "").upper()
        if not name:
            is_separator = token["character"] is not None and token["character"] in "-/.,: "
            pieces.append("[-/.,: ]" if is_separator else re.escape(_literal_text(token).lower()))
            continue
        if name not in _PARSED_FIELDS or token["suffix"] or _PARSED_FIELDS[name] in map(_PARSED_FIELDS.get, names):
            raise unsupported(f"parsing the pattern {token[0]} here")
        names.append(name)
        if name in _PARSED_WORDS:
            pieces.append(f"({'|'.join(_PARSED_WORDS[name])})")
        elif name in _OFFSETS:
            pieces.append("([-+][0-9]{2})" if name == "TZH" else "([0-9]{2})")
        else:
            is_packed = following is not None and (following["name"] or "").upper() in _NUMBERS
            pieces.append(f"([0-9]{{{'' if is_packed else '1,'}{_NUMBERS[name][1]}}})")
    if not names:
        raise semantic_error(f"the pattern '{pattern}' has no field, such as YYYY")
    return "^ *" + "".join(f"(?:{piece}|$)" for piece in pieces) + "(?: .*|t[0-9].*)?$", names


def _parsed_number(name: str, text: SqlValue, default: int) -> SqlValue:
    """Convert the text of a parsed field, which is empty if the input ended before it. Words count from 1."""
    words, digits = _PARSED_WORDS.get(name), text.constant
    if digits == "":
        return constant(default, INT64)
    if digits is not None:
        number = words.index(digits) + 1 if words else int(digits.ljust(6, "0") if name in _FRACTION_DIGITS else digits)
        return constant(number, INT64)
    sql = Sql("rpad({}, 6, '0')", text) if name in _FRACTION_DIGITS else text.sql
    sql = Sql("list_position({}, {})", str(words), sql) if words else sql
    return computed_value(Sql("CASE WHEN {} = '' THEN {} ELSE CAST({} AS BIGINT) END", text, default, sql), INT64)


def _assemble(strings: Mapping[str, SqlValue], calendar: Calendar, *, as_date: bool) -> SqlValue:
    """Return the date or instant that the parsed fields describe."""
    defaults = dict.fromkeys(_PARSED_FIELDS.values(), 0) | {"year": -1, "month": 1, "DD": 1, "half": 1, "TZH": 99}
    numbers = {role: constant(default, INT64) for role, default in defaults.items()}
    for name, text in strings.items():
        numbers[_PARSED_FIELDS[name]] = _parsed_number(name, text, defaults[_PARSED_FIELDS[name]])
    year, hour = numbers["year"], numbers["hour"]
    if "YY" in strings:
        year = combine(modulo(combine(within(year, 0, 99, "year", calendar), "+", 30), 100), "+", 1970)
    day = date_from_fields(year, numbers["month"], numbers["DD"], calendar)
    if as_date:
        return day
    if strings.keys() & {"HH", "HH12", "AM", "PM"}:
        afternoon = combine(combine(numbers["half"], "-", 1), "*", 12)
        hour = combine(modulo(within(hour, 1, 12, "hour", calendar), 12), "+", afternoon)
    micros = combine(combine(numbers["SS"], "*", SECOND_US), "+", numbers["fraction"])
    local = combine(
        micros_of(day, calendar), "+", clock_from_fields(hour, numbers["MI"], micros, calendar), LOCAL_TIMESTAMP
    )
    if not strings.keys() & _OFFSETS.keys():
        return to_instant(local, calendar)
    hours, text = within(numbers["TZH"], -15, 15, "offset", calendar), strings["TZH"]
    sign = (
        computed_value(Sql("if({}[1] = '-', -1, 1)", text), INT64)
        if not text.is_constant
        else int(text.constant[0] + "1")
    )
    minutes = combine(
        combine(hours, "*", 60), "+", combine(within(numbers["TZM"], 0, 59, "offset", calendar), "*", sign)
    )
    return instant_from(combine(local, "-", combine(minutes, "*", MINUTE_US)), calendar)


def parse_time(compiler: SqlCompiler, node: exp.Anonymous, *, as_date: bool = False) -> SqlValue:
    """Translate `to_date` and `to_timestamp`. With one argument, the latter takes seconds since 1970."""
    rules, calendar = compiler.rules, compiler.workspace.calendar
    text, *rest = compiler.arguments(node)
    if not rest:
        return from_epoch(compiler, text)
    if text.type not in (*STRING_TYPES, None):
        raise semantic_error(f"{node.name} with a pattern needs a string, not {type_name(text.type)}", "42883")
    is_sample, text = text.placeholder or rest[0].placeholder, rules.cast(text, STRING)
    pattern = _pattern(rest[0], rules, "YYYY-MM-DD")
    syntax, names = _input_syntax(pattern)
    message = f"this text does not match the pattern '{pattern}': "
    if is_sample:
        return constant(EPOCH_DAY, DATE) if as_date else instant_from(ZERO, calendar)
    if text.is_constant:
        if (match := re.match(syntax, re.sub(" +", " ", text.constant.lower()))) is None:
            raise semantic_error(message + shorten(text.constant), "22007")
        strings = [constant(group, STRING) for group in match.groups("")]
        return _assemble(dict(zip(names, strings, strict=True)), calendar, as_date=as_date)
    result = _assemble({name: SqlValue(Sql("g['{}']", name), STRING) for name in names}, calendar, as_date=as_date)
    refusal = time_failure(message, calendar, "22007", "v")
    parsed = bind(result.sql, g=Sql("regexp_extract(v, {}, {})", Literal(syntax), str(names)))
    sql = Sql(
        "CASE WHEN regexp_matches(v, {}) THEN {} WHEN v IS NOT NULL THEN {} END", Literal(syntax), parsed, refusal
    )
    return computed_value(bind(sql, v=Sql("regexp_replace(lower({}), ' +', ' ', 'g')", text)), result.type)


# --- patterns of digits, group separators and a decimal point ---------------------------------------------------------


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
