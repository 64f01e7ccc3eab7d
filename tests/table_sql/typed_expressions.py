"""Random typed values and expressions, each with its SQL and its meaning in `typed_model`."""

import base64
import hashlib
import hmac
import math
import struct
import zlib
from collections import defaultdict
from collections.abc import Callable
from datetime import date, datetime
from functools import cache, partial
from itertools import product, starmap
from typing import NamedTuple

import numpy as np

from tests.table_sql import typed_model as model
from tests.table_sql.typed_model import FLOATS, INTEGERS, NUMBERS, STORED, STRING_TYPES, Refused, Typed, every, some

TYPES = (*STORED, "DURATION")
COLUMNS_PER_TYPE = 4
# fmt: off
# Local times that are skipped or repeated in one of the tested zones, and times one month earlier.
CLOCK_CHANGES = [
    "2024-10-27T02:30:00", "2024-03-31T02:30:00", "2024-09-27T02:30:00", "2025-11-02T01:30:00", "2025-03-09T02:00:00",
    "2025-10-02T01:30:00", "2025-11-02T00:00:00", "2025-03-09T00:00:00", "2025-04-06T01:45:00", "2025-10-05T02:15:00",
]
TIME_STRINGS = [
    *CLOCK_CHANGES, "2024-02-29", "2025-11-02", "2025-02-30", "2025/03/09 02:30", "2024-10-27T02:30+01:00", "20250401",
    "1969-12-31T23:59:59.999999999Z", "2025-01-01T24:00:00", "2025-01-31T08:00:00.5-03:30", "1741209960000",
]
WORDS = ["", "a", "Ab a", " a ", "a%", "_b", "%", "\\", "é😀", "it's", "SELECT", "12", "-7", "21.3", "NaN", "TRUE"]
REALS = [0.0, 1.0, -1.0, 0.1, 2.5, -2.5, 21.3, 21.3, -999.9, 1e-5, 16777217.0, math.nan, math.nan, math.inf, -math.inf]
POOLS = {
    "BOOLEAN": [True, False],
    "INT32": [0, 1, 1, -1, 2, 3, 7, -30, 20240229, 16777217, 2**31 - 1, -(2**31)],
    "INT64": [0, 1, -1, 2, 7, 365, 1741209960000, 2**53 + 1, 2**63 - 1, -(2**63)],
    "FLOAT": [model.single(number) for number in (*REALS, 3e38)],
    "DOUBLE": [*REALS, 1e300, model.single(21.3), 2.0**53],
    "TEXT": WORDS,
    "STRING": WORDS + TIME_STRINGS,
    "DATE": [date.fromisoformat(text[:10]) for text in (*CLOCK_CHANGES, "2024-01-31", "2024-02-29", "1969-12-31")],
    "BLOB": [b"", b"\x00", b"a", b"ab", b"\xff\x00"],
}
# fmt: on


def random_value(rng, kind, session):
    if rng.random() < 0.12:
        return None
    if kind == "DURATION":
        return rng.choice((0, 1, 1800, 3600, 86_400, -86_400, 7 * 86_400)) * session.per_second
    if kind == "TIMESTAMP":
        time = session.instant(datetime.fromisoformat(rng.choice([*CLOCK_CHANGES, "1969-12-31", "2024-01-31"])))
        return time + rng.choice((0, 0, 1800, 3600)) * session.per_second + rng.choice((0, 0, -1, 120))
    return rng.choice(POOLS[kind])


def literal(kind, value, session):
    if kind == "DURATION":
        return "(1s * null)" if value is None else f"({value // session.per_second}s)"
    if value is None:
        text = "null"
    elif kind in FLOATS and not math.isfinite(value):
        text = f"'{model.java_text(value, kind)}'"
    elif kind == "TIMESTAMP":
        local = session.local(value)
        if session.instant(local) == value - value % session.per_second:
            return f"{local.isoformat()}.{session.nanos(value):09}"
        text = str(value)
    elif kind in ("DATE", "BLOB"):
        return f"DATE '{value}'" if kind == "DATE" else f"X'{value.hex()}'"
    else:
        text = "'" + value.replace("'", "''") + "'" if kind in STRING_TYPES else f"({value})"
        if kind in ("BOOLEAN", "INT32", "DOUBLE", "STRING"):
            return text
    return f"CAST({text} AS {kind})"


class Rule(NamedTuple):
    """An operator or function for some operand types. `meaning` takes `Typed` operands."""

    type: str
    template: str
    operands: tuple[str, ...]
    meaning: Callable


class Operand(NamedTuple):
    type: str
    column: str

    def sql(self, spell):
        return spell(self)

    def evaluate(self, row):
        return Typed(self.type, row[self.column])


class Operation(NamedTuple):
    type: str
    rule: Rule
    operands: list

    def sql(self, spell):
        return f"({self.rule.template.format(*(operand.sql(spell) for operand in self.operands))})"

    def evaluate(self, row):
        try:
            operands = [operand.evaluate(row) for operand in self.operands]
        except Refused:  # SQL need not evaluate an operand that does not affect the result
            raise model.Unspecified from None
        try:
            return Typed(self.type, self.rule.meaning(*operands))
        except Refused:
            if any(operand.value is None for operand in operands) or (self.type == "BOOLEAN" and len(operands) > 2):
                raise model.Unspecified from None
            raise


def strict(function, *leading):
    """Wrap a function so that it returns null if any operand is null."""
    return lambda *operands: None if None in (values := [x.value for x in operands]) else function(*leading, *values)


def comparable_types(kind):
    if kind == "TIMESTAMP":
        return (kind, "DATE", "STRING", "INT64")
    others = {"DATE": (kind, "TIMESTAMP", "STRING"), "DURATION": (kind, "INT64")}
    return NUMBERS if kind in NUMBERS else STRING_TYPES if kind in STRING_TYPES else others.get(kind, (kind,))


def comparison_rules(session):
    compare = session.compare

    def quantified(combine, symbol, x, *others):
        return combine([compare(symbol, x, other) for other in others])

    def distinct(x, y):
        return (x.value, y.value) != (None, None) if compare("<>", x, y) is None else compare("<>", x, y)

    def case(x, y, z):
        return [compare("=", x, y), compare("=", x, z), True].index(True)

    for a in TYPES:
        yield "BOOLEAN", "{} IS NULL", (a,), lambda x: x.value is None
        yield "INT32", "CASE {} WHEN {} THEN 0 WHEN {} THEN 1 ELSE 2 END", (a, a, "DOUBLE" if a in NUMBERS else a), case
        for b in comparable_types(a):
            yield a, "nullif({}, {})", (a, b), lambda x, y: None if compare("=", x, y) else x.value
            yield "BOOLEAN", "{} IS DISTINCT FROM {}", (a, b), distinct
            for symbol in ("=", "<>", *model.ORDERINGS):
                yield "BOOLEAN", f"{{}} {symbol} {{}}", (a, b), partial(compare, symbol)
                for word, combine in (("ALL", every), ("ANY", some)):
                    template = f"{{}} {symbol} {word} (SELECT {{}} UNION ALL SELECT {{}})"
                    yield "BOOLEAN", template, (a, b, b), partial(quantified, combine, symbol)
            for c in comparable_types(a):
                yield "BOOLEAN", "{} IN ({}, {})", (a, b, c), partial(quantified, some, "=")
                yield (
                    "BOOLEAN",
                    "{} BETWEEN {} AND {}",
                    (a, b, c),
                    lambda x, y, z: every([compare(">=", x, y), compare("<=", x, z)]),
                )
    yield "BOOLEAN", "{} AND {}", ("BOOLEAN",) * 2, lambda x, y: every([x.value, y.value])
    yield "BOOLEAN", "{} OR {}", ("BOOLEAN",) * 2, lambda x, y: some([x.value, y.value])
    yield "BOOLEAN", "NOT {}", ("BOOLEAN",), strict(lambda x: not x)


def choice_rules(_session):
    def choose(position, key, kind, *operands):
        present = sorted((model.widen(x.value, kind) for x in operands if x.value is not None), key=key)
        return present[position] if present else None

    def branch(kind, test, x, y):
        return model.widen((x if test.value else y).value, kind)

    for pair in (*zip(TYPES, TYPES, strict=True), *product(NUMBERS, NUMBERS), STRING_TYPES):
        kind = max(pair, key=TYPES.index)
        yield kind, "coalesce({}, {})", pair, partial(choose, 0, lambda _: 0, kind)
        yield kind, "least({}, {})", pair, partial(choose, 0, model.sort_key, kind)
        yield kind, "greatest({}, {})", pair, partial(choose, -1, model.sort_key, kind)
        yield kind, "CASE WHEN {} THEN {} ELSE {} END", ("BOOLEAN", *pair), partial(branch, kind)


def number_rules(_session):
    def absolute(kind, x):
        return abs(x) if kind in FLOATS else model.in_range(abs(x), kind)

    def real(function, x):
        with np.errstate(all="ignore"):
            return float(function(float(x)))

    for a in NUMBERS:
        for b, symbol in product(NUMBERS, "+-*/%"):
            kind = max(a, b, key=NUMBERS.index)
            yield kind, f"{{}} {symbol} {{}}", (a, b), strict(model.arithmetic, symbol, kind)
        yield a, "- {}", (a,), strict(model.arithmetic, "*", a, -1)
        yield a, "abs({})", (a,), strict(absolute, a)
        yield a, "sign({})", (a,), strict(lambda x: x if model.is_nan(x) else type(x)((x > 0) - (x < 0)))
        yield "DOUBLE", "round({})", (a,), strict(lambda x: float(round(x)) if math.isfinite(x) else x)
        for name in ("floor", "ceil", "sqrt"):
            yield "DOUBLE", name + "({})", (a,), strict(real, getattr(np, name))
    yield "INT64", "bitwise_xor({}, {})", INTEGERS, strict(lambda x, y: x ^ y)


def time_rules(session):
    time, span, day = "TIMESTAMP", "DURATION", 86_400 * session.per_second
    for kind, a, symbols, b in (
        (time, time, "+-", span), (time, time, "+-", "INT32"), (time, span, "+", time), (span, time, "-", time),
        (span, span, "+-%", span), (span, span, "*/", "INT32"), ("INT64", span, "/", span),
    ):  # fmt: skip
        for symbol in symbols:
            yield kind, f"{{}} {symbol} {{}}", (a, b), strict(model.arithmetic, symbol, kind)
    yield "DATE", "{} + {}", ("DATE", "INT32"), strict(model.add_days)
    yield "DATE", "{} + {}", (span, "DATE"), strict(lambda x, y: model.add_days(y, x, day))
    yield "DATE", "{} - {}", ("DATE", span), strict(lambda x, y: model.add_days(x, -y, day))
    for text, months in (("+ 1mo", 1), ("- 1y", -12)):
        yield "DATE", "{} " + text, ("DATE",), strict(partial(model.add_months, months=months))
        yield time, "{} " + text, (time,), strict(partial(session.months_later, months=months))
    yield time, "date_bin(1d, {}, 5)", (time,), strict(lambda x: (x - 5) // day * day + 5)
    month = strict(lambda x: session.instant(session.local(x).replace(day=1, hour=0, minute=0, second=0)))
    yield time, "date_bin(1mo, {}, 2000-01-01)", (time,), month
    for field, code in {"YEAR": "%Y", "WEEK": "%V", "DOW": "%u", "DOY": "%j", "HOUR": "%H", "MINUTE": "%M"}.items():
        meaning = strict(lambda code, x: int(session.local(x).strftime(code)), code)
        yield "INT64", f"EXTRACT({field} FROM {{}})", (time,), meaning
    yield "INT64", "EXTRACT(MS FROM {})", (time,), strict(lambda x: session.nanos(x) // 10**6)


def text_rules(_session):
    def concat(x, y):
        return None if x.value is None and y.value is None else (x.value or "") + (y.value or "")

    for a in STRING_TYPES:
        yield "STRING", "{} || {}", (a, "TEXT"), concat
        yield "STRING", "upper({})", (a,), strict(str.upper)
        yield "STRING", "trim({}, {})", (a, "TEXT"), strict(str.strip)
        yield "STRING", "replace({}, {}, {})", (a, "TEXT", a), strict(lambda x, y, z: x.replace(y, z) if y else x)
        yield "STRING", "substring({}, {}, {})", (a, *INTEGERS), strict(model.substring)
        yield "INT32", "strpos({}, {})", (a, "TEXT"), strict(lambda x, y: x.find(y) + 1)
        yield "INT32", "strcmp({}, {})", (a, a), strict(lambda x, y: (x > y) - (x < y))
        yield "BOOLEAN", "{} LIKE {}", (a, "TEXT"), strict(model.like)
        yield "BOOLEAN", "starts_with({}, {})", (a, "TEXT"), strict(str.startswith)
    for a in (*STRING_TYPES, "BLOB"):
        yield "INT32", "length({})", (a,), strict(len)


def binary_rules(_session):
    encoders = {
        "hex": bytes.hex,
        "base32": lambda data: base64.b32encode(data).decode(),
        "base64": lambda data: base64.b64encode(data).decode(),
        "base64url": lambda data: base64.urlsafe_b64encode(data).decode().rstrip("="),
    }
    layouts = {
        "big_endian_32": ("INT32", ">i"),
        "big_endian_64": ("INT64", ">q"),
        "little_endian_32": ("INT32", "<i"),
        "little_endian_64": ("INT64", "<q"),
        "ieee754_32": ("FLOAT", ">f"),
        "ieee754_64": ("DOUBLE", ">d"),
    }

    def packed(layout, x):
        if isinstance(x, float) and (math.isnan(x) or x == 0):  # equal values have several bit patterns
            raise model.Unspecified
        return struct.pack(layout, x)

    def signed(name, data, key):
        return hmac.digest(key.encode(), data, name)

    for name, encode in encoders.items():
        yield "STRING", f"to_{name}({{}})", ("BLOB",), strict(encode)
        yield "BLOB", f"from_{name}(to_{name}({{}}))", ("STRING",), strict(str.encode)
    for name, (kind, layout) in layouts.items():
        yield "BLOB", f"to_{name}({{}})", (kind,), strict(packed, layout)
        yield kind, f"from_{name}(to_{name}({{}}))", (kind,), lambda x: x.value
    for name in ("md5", "sha1", "sha256", "sha512"):
        yield "BLOB", name + "({})", ("BLOB",), strict(lambda name, data: hashlib.new(name, data).digest(), name)
        yield "BLOB", f"hmac_{name}({{}}, {{}})", ("BLOB", "TEXT"), strict(signed, name)
    yield "INT64", "crc32({})", ("BLOB",), strict(zlib.crc32)


def cast_rules(session):
    def attempt(target, operand):
        try:
            return session.cast(operand, target)
        except Refused:
            return None

    for source, target in product(TYPES, STORED):
        is_invalid = "BLOB" in (source, target) or (target == "DATE" and source not in (*INTEGERS, "TIMESTAMP"))
        if not is_invalid or source in STRING_TYPES or target in STRING_TYPES:
            for _ in range(4 if source == "STRING" else 1):
                yield target, f"CAST({{}} AS {target})", (source,), partial(session.cast, target=target)
                yield target, f"TRY_CAST({{}} AS {target})", (source,), partial(attempt, target)


@cache
def rules_of(session):
    """Return the rules by result type and template."""
    rules = defaultdict(lambda: defaultdict(list))
    for family in (comparison_rules, choice_rules, number_rules, time_rules, text_rules, binary_rules, cast_rules):
        for rule in starmap(Rule, family(session)):
            rules[rule.type][rule.template].append(rule)
    return rules


def random_expression(rng, kind, depth, session):
    if not depth:
        return Operand(kind, f"{kind.lower()}_{rng.randrange(COLUMNS_PER_TYPE)}")
    rule = rng.choice(rng.choice(list(rules_of(session)[kind].values())))
    operands = [random_expression(rng, operand, rng.randrange(depth), session) for operand in rule.operands]
    return Operation(kind, rule, operands)
