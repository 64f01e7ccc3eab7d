"""Generates random statements of both dialects from their grammars. grammar.txt describes the notation."""

from __future__ import annotations

import random
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

# A later file replaces rules of an earlier one.
GRAMMAR_FILES = {"postgres": ("grammar.txt",), "table": ("grammar.txt", "table_grammar.txt")}
# Both planners change their method at several small lengths. The others follow powers of two and of ten.
LIST_LENGTHS = (*range(1, 11), *range(1, 11), 17, 33, 65)
LONG_LIST_LENGTHS = (101, 129, 257, 1_001, 2_049, 10_001)
LONG_LIST_SHARE = 0.05
NESTED_LIST_LENGTH_MAX = 3  # a longer list has only simple items, and so few are in a list within a list
_REFERENCE = re.compile(r"<([a-z]+0?)(=1|\*|\+\+|\+)?( [A-Z ]*)?>")
_PARAMETER_SITE = re.compile(r"(?:(?<=[<=>] )|(?<=LIMIT ))(?:'([^']*)'|(\d+))(?= [A-Z]|\)|$)")


class GeneratedQuery(NamedTuple):
    """A statement and the text of its untyped parameters."""

    text: str
    is_ordered: bool = True
    parameters: tuple[str, ...] = ()
    equivalent: str = ""  # the statement for PostgreSQL, if it needs another text


@cache
def grammar(dialect):
    """Return the alternatives of each rule."""
    text = "".join(Path(__file__).with_name(name).read_text(encoding="utf-8") for name in GRAMMAR_FILES[dialect])
    text = re.sub(r"\n +==>", " ==>", re.sub(r"(?m)^#.*\n", "", text))
    _, *parts = re.split(r"(?m)^(\w+):", text)
    return {
        name: ["" if choice == "-" else choice for choice in re.split(r" ; |\n +", body.strip())]
        for name, body in zip(parts[::2], parts[1::2], strict=True)
    }


class _Expander:
    """Expands rules to pairs of a text and its equivalent in PostgreSQL."""

    def __init__(self, rng, rules):
        self._rng = rng
        self._rules = rules

    def expand(self, name, depth, *, in_list=False):
        if name == "serial":
            return (str(self._rng.randint(-5, self._rng.choice((20, 20, 100, 20_000)))),) * 2
        if f"{name}0" in self._rules:
            is_leaf = depth <= 0 or self._rng.random() < 0.15
            depth -= name != "number"
            name += "0" if is_leaf else ""
        alternative = self._rng.choice(self._rules[name])
        template, _, equivalent = alternative.partition(" ==> ")
        parts = []
        repeated = {}
        for rule, mark, separator in _REFERENCE.findall(template):
            if mark in ("", "=1"):
                part = self.expand(rule, depth, in_list=in_list)
            else:
                part = self._list(rule, self._length(mark, in_list), separator or ",", depth)
            parts.append(repeated.setdefault(rule, part) if mark == "=1" else part)
        text = _filled(template, (own for own, _ in parts))
        if equivalent:
            return text, re.sub(r"@(\d)", lambda number: parts[int(number[1]) - 1][1], equivalent)
        return text, _filled(template, (other for _, other in parts))

    def _length(self, mark, in_list):
        if mark == "*" and self._rng.random() < 0.15:
            return 0
        if in_list:
            return self._rng.randint(1, NESTED_LIST_LENGTH_MAX)
        is_long = mark == "++" and self._rng.random() < LONG_LIST_SHARE
        return self._rng.choice(LONG_LIST_LENGTHS if is_long else LIST_LENGTHS)

    def _list(self, rule, length, separator, depth):
        items = [
            self.expand(rule, 0 if length > NESTED_LIST_LENGTH_MAX else depth, in_list=True) for _ in range(length)
        ]
        return tuple(f"{separator.rstrip()} ".join(item[side] for item in items) for side in (0, 1))


def _filled(template, texts):
    return _REFERENCE.sub(lambda _: next(texts), template)


def generate(seed, number, dialect="postgres", rule="query"):
    """Return one of the statements of a seed. In some, parameters replace the literals of comparisons and LIMIT."""
    rng = random.Random(f"{seed}/{number}")
    expander = _Expander(rng, grammar(dialect))
    text, equivalent = expander.expand(rule, rng.choice((1, 1, 2, 2, 3)))
    equivalent = "" if equivalent == text else equivalent.removeprefix("ordered ")
    parameters = []

    def parameter(literal):
        parameters.append(literal[2] or literal[1])
        return f"${len(parameters)}"

    has_repeated_key = re.search(r"GROUP BY .*[<=>] ", text)  # it must be the same in both clauses
    if dialect == "postgres" and not equivalent and not has_repeated_key and rng.random() < 0.25:
        text = _PARAMETER_SITE.sub(parameter, text)
    is_ordered = text.startswith("ordered ")
    return GeneratedQuery(text.removeprefix("ordered "), is_ordered, tuple(parameters), equivalent)
