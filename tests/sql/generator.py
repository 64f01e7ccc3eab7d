"""Generates statements by walking the rules of the parser's own grammar, so new syntax is covered automatically.

A purely random derivation is nearly always rejected before it reads data. Some rules therefore have templates that fit
the test database, which are used most of the time. `<name>` in a template refers to a rule or a terminal.
"""

from __future__ import annotations

import random
import re
from collections import defaultdict

from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.functions.registry import AGGREGATES, FUNCTIONS
from iotdb_cluster.sql.parser import current_parser, legacy_parser

DEPTH_MAX = 30  # below this, the shortest derivation is taken
TEMPLATE_SHARE = 0.96
LONGER_WEIGHT = 0.35  # the weight of an expansion relative to the next shorter one
COLUMNS = "i INT32, l INT64, f FLOAT, d DOUBLE, b BOOLEAN, t TEXT, s STRING, x BLOB, day DATE, ts TIMESTAMP"
SETUP = (
    f"CREATE ALIGNED TIMESERIES root.db.a({COLUMNS})",
    "CREATE TIMESERIES root.db.b.d(heat) DOUBLE TAGS(unit=c)",
    "CREATE TIMESERIES root.db.empty.i INT32",
    "INSERT INTO root.db.a(time, i, l, f, d, b, t, s, x, day, ts) ALIGNED VALUES "
    "(-5, -2147483648, -9223372036854775808, -1.5, 1e300, true, '', '7', X'ff', '2024-02-29', 1), "
    "(1, 0, 9223372036854775807, null, NaN, false, '50%', null, null, null, null), "
    "(1500, 7, null, 2.5, 0, null, '1e5', 'é', X'00', '1999-12-31', -1)",
    "INSERT INTO root.db.b(time, d, t, i) VALUES (1, 1.5, 'a', 1), (2, null, 'b', 2), (2500, -3, null, 3)",
    "INSERT INTO root.other.c.deep(time, d, b) VALUES (2, 8, true)",
    "FLUSH",
    "INSERT INTO root.db.a(time, i, d, t) ALIGNED VALUES (2, 2147483647, 4, 'x'), (3, 1, null, 'x')",
    "CREATE DEVICE TEMPLATE name1 (i INT32)",
    "SET DEVICE TEMPLATE name1 TO root.db.templated",
    "CREATE USER name1 'password'",
    "CREATE ROLE name2",
)

# Alternatives are separated by " | ".
_COMMON = {
    "INT": "0 | 0 | 1 | 1 | 1 | 2 | 2 | 3 | 3 | 10 | 1500 | 2147483648 | 9223372036854775807 | 99999999999999999999",
    "ID": "name1 | name2 | <column> | unit | INT32 | 10ms | previous | READ_DATA | datatype",
    "DATETIME": "1970-01-01T00:00:01 | 2024-02-29 | 2024-02-30 | 9999-12-31 23:59:59 | 1-1-1",
    "column": "<number> | <number> | b | t | t | s | x | day | ts | heat | absent | * | *",
    "number": "i | l | f | d | d",
    "device": "root.db.a | root.db.a | root.db.b | root.db.* | root.db.* | root.** | root.db.empty | root.absent",
    "any_path": "<device> | <device>.<column> | <device>.<column> | root | root.db | root.db.templated.<number>",
    "quoted_text": "'x' | '' | '%' | '7' | '[' | 'true' | '2024-01-01' | 'é\\_' | 'password' | 'READ_TIMESERIES'",
    "odd_value": "0 | -1 | 1 | 2 | 0.5 | 1e400 | NaN | x | true | 99999999999999999999 | INT32 | TEXT | DATE | 1ms",
    "compare": "= | != | < | <= | > | >=",
    "from_clause": "FROM <device> | FROM <device> | FROM <device> | FROM <device>, <device>",
    "interval": "2ms | 500ms | 1s | 1s | 1h | 1mo | 1y | 0ms | 1mo1d",
    "range": "[0, 3000) | (-10, 2000] | [1, 2) | [0, 10) | [1970-01-01, 1970-01-01T00:00:03)",
    "extreme_range": "[9223372036854775000, 9223372036854775807) | (0, 9223372036854775807], 100000000y",
    "duration": "<interval>",
    "limit": "LIMIT 1 | LIMIT 3",
    "slimit": "SLIMIT 1 | SLIMIT 2",
}
_LEGACY = {
    "DURATION": "<interval>",
    "EXPONENT": "1e5 | 1e400",
    "NAN": "NaN",
    "NOW": "now",
    "_LAST_AS_NAME": "last",
    "ID": "name1 | name2 | heat | unit | d",
    "SINGLE_QUOTED": "<quoted_text>",
    "DOUBLE_QUOTED": '"x" | "a.b"',
    "device": "root.db.a | root.db.a | root.db.b | root.db.* | root.db | root | root.db.empty | root.absent",
    "prefix_path": "<any_path>",
    "full_path": "<device>.<number>",
    "suffix_path": "<column>",
    "udtf": "<function_call>",
    "where": "WHERE <any_of> | WHERE time = <INT>",
    "comparison": "<number> <compare> <INT> | time <compare> <INT> | <column> <compare> <constant>",
    "_window": "<range>",
}
_CURRENT = {
    "REAL": "1.5 | 0. | 1e400 | .5e-3",
    "STRING": "<quoted_text>",
    "BINARY": "X'00ff' | X'' | X'f' | X'zz'",
    "PATTERN": "* | ** | d* | *a*",
    "KEY": "datatype | unit",
    "REST": " | anything (",
    "path": "<column>",
    "rooted": "<any_path>",
    "text": "unit | name1 | <STRING> | <INT>",
    "_properties": "DATATYPE=<type> | DATATYPE=<type>, <property>",
    "property": "ENCODING=RLE | COMPRESSOR=GZIP | MAX_POINT_NUMBER=<text> | LOSS=SDT | <ID>=<text>",
    "call": "<function_call>",
    "cast": "CAST(<_expression> AS <type>)",
    "type": "INT32 | INT64 | FLOAT | DOUBLE | BOOLEAN | TEXT | STRING | BLOB | DATE | TIMESTAMP",
    "argument": "<column> | <function_call> | <function_call> | <disjunction> | <cast> | <case> | <number> * <value>",
    "item": "<column> | <argument> | <argument> | <argument> | <argument> | <number> AS name1",
    "group_by": "GROUP BY <_group> | GROUP BY <_group> | GROUP BY <_group> | GROUP BY <windows>, LEVEL = 1, 2",
    "grouped_item": "<aggregate_call> | <aggregate_call> | <aggregate_call> AS name1 | <aggregate_call> + <value> "
    "| <aggregate_call> / <aggregate_call> | __endTime",
    "where": "WHERE <condition> | WHERE <condition> <AND> <condition> | WHERE NOT (<condition>) OR <condition>",
    "condition": "<number> <compare> <INT> | time <compare> <INT> | time = <INT> | <column> <compare> <value> "
    "| <predicate> | t LIKE <STRING> ESCAPE <STRING> | <column> IN (<value>, <value>) | <column> IS NULL",
    "having": "HAVING <aggregate_call> <compare> <INT> | HAVING <grouped_item>",
    "_group": "<windows> | <windows> | <windows> | LEVEL = <INT> | TAGS(unit) | SESSION(<interval>) "
    "| VARIATION(<argument>, <INT>) | CONDITION(<condition>, <INT>) | COUNT(<argument>, <INT>, ignoreNull=false)",
    "windows": "(<range>, <interval>) | (<range>, <interval>, <interval>) | (<extreme_range>, 1000000y)",
    "fill": "FILL(PREVIOUS) | FILL(LINEAR) | FILL(<value>) | FILL(PREVIOUS, <interval>)",
    "order_key": "time DESC | device DESC | timeseries | <argument> DESC | <column> NULLS FIRST | <grouped_item>",
    "into": "INTO root.copy.<target> | INTO ALIGNED root.copy.<target> | INTO root.copy.d.v | INTO root.db.a(<number>)",
    "target": "d(v) | d(v, w) | ::(::) | ${2}(::) | ${2}(${3}_v) | d(${9})",
    "last": "LAST |  |  | ",
    "insert": "INSERT INTO <device>(time, <column>, <column>) VALUES (<INT>, <cell>, <cell>)",
    "delete": "DELETE FROM <any_path> WHERE time <compare> <INT>",
}
_WITHOUT_LEGACY_CLAUSES = {"top": "", "without_null": "", "align": "ALIGN BY DEVICE"}
_ONLY_ARITHMETIC = {
    "argument": "<column> | <column> | <function_call> | <number> * <number> | - <number> + <INT>",
    "having": "",
    "order": "ORDER BY TIME DESC",
    "into": "INTO copy | INTO root.copy.d.v | INTO ALIGNED ::v, root.copy.${2}.w",
    "fill": "FILL(<fill_method>) | FILL(<type>[<fill_method>]) | FILL(INT32[<fill_method>], ALL[<fill_method>])",
    "fill_method": "PREVIOUS | PREVIOUSUNTILLAST, <interval> | LINEAR | LINEAR, <interval>, <interval> | <value>",
}
_SYMBOLS = {"_COMMA": ",", "_DOT": ".", "_LPAR": "(", "_RPAR": ")", "_LSQUARE": "[", "_RSQUARE": "]", "_BANG": "!"}
_SYMBOLS |= {"_SEMICOLON": ";", "PLUS": "+", "MINUS": "-", "STAR": "*", "DIV": "/", "MOD": "%", "EQ": "=", "NE": "!="}
_SYMBOLS |= {"GT": ">", "GE": ">=", "LT": "<", "LE": "<=", "ROOT": "root"}


class Generator:
    """A seeded generator of random statements in one dialect."""

    def __init__(self, dialect: Dialect, seed: int) -> None:
        self._random = random.Random(seed)
        self._legacy = dialect.grammar.legacy_parser
        self._grouped = False
        templates = _COMMON | (_LEGACY if self._legacy else _CURRENT)
        if not self._legacy:
            templates |= _ONLY_ARITHMETIC if dialect.grammar.legacy_select else _WITHOUT_LEGACY_CLAUSES
        self._templates = {name: text.split(" | ") for name, text in templates.items()}
        self._rules: dict[str, list[list[str]]] = defaultdict(list)
        for rule in (legacy_parser() if self._legacy else current_parser()).rules:
            self._rules[str(rule.origin.name)].append([str(symbol.name) for symbol in rule.expansion])
        self._shortest: dict[str, list[str]] = {}
        while len(self._shortest) < len(self._rules):
            for name, expansions in sorted(self._rules.items()):
                finite = [e for e in expansions if all(s in self._shortest or s not in self._rules for s in e)]
                if finite:
                    self._shortest.setdefault(name, min(finite, key=len))
        self._shortest |= {name: ["number"] for name in ("whole", "side", "atom")}

    def select(self) -> str:
        self._grouped = self._random.random() < 0.45
        return self._expand("select", 0)

    def statement(self) -> str:
        return self._expand("_statement", 0)

    def _expand(self, name: str, depth: int) -> str:
        choose, typical = self._random.choice, self._random.random() < TEMPLATE_SHARE
        if name in ("function_call", "aggregate_call"):
            return self._call(name == "aggregate_call", depth)
        if typical and not self._legacy:
            if name in ("group_by", "having") and not self._grouped:
                return ""
            if name == "_grouped" and self._grouped:
                return self._fill_in(choose(("<_filtered> <group_by>", "<_filtered> <group_by> <_tail>")), depth)
            name = "grouped_item" if name == "item" and self._grouped and depth < 8 else name
        if name in self._templates and (name not in self._rules or (typical and depth < DEPTH_MAX)):
            return self._fill_in(choose(self._templates[name]), depth)
        if name not in self._rules:
            return _SYMBOLS.get(name, name.lstrip("_"))
        expansion = self._shortest[name]
        if depth < DEPTH_MAX:
            lengths = sorted({len(symbols) for symbols in self._rules[name]})
            (length,) = self._random.choices(lengths, [LONGER_WEIGHT**rank for rank in range(len(lengths))])
            expansion = choose([symbols for symbols in self._rules[name] if len(symbols) == length])
        return " ".join(self._expand(symbol, depth + 1) for symbol in expansion).replace(" . ", ".")

    def _fill_in(self, template: str, depth: int) -> str:
        return re.sub(r"<(\w+)>", lambda match: self._expand(match[1], depth + 1), template)

    def _call(self, aggregate: bool, depth: int) -> str:
        """Return a function's documented example with other arguments, and sometimes other attribute values."""
        names = [
            name
            for name, function in FUNCTIONS.items()
            if (name in AGGREGATES) == aggregate and (function.legacy or not self._legacy)
        ]
        example = FUNCTIONS[self._random.choice(names)].example.rpartition(" -> ")[0]
        arguments = ["<number>", "<number>", "<column>"] + (["<argument>"] if not self._legacy and depth < 12 else [])

        def vary(match: re.Match[str]) -> str:
            if match["series"]:
                return self._random.choice(arguments)
            if match["value"] and self._random.random() < 0.3:
                return "='<odd_value>'"
            return "<INT>" if match["number"] and self._random.random() < 0.3 else match[0]

        varied = re.sub(r"(?P<value>='[^']*')|'[^']*'|\b(?P<series>[a-z])\b|\b(?P<number>[0-9]+)\b", vary, example)
        return self._fill_in(varied, depth)
