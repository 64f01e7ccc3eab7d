"""Generates random PostgreSQL queries from grammar.txt."""

from __future__ import annotations

import random
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

_REFERENCE = re.compile(r"<([a-z]+0?)(=1)?>")
_PARAMETER_SITE = re.compile(r"(?:(?<=[<=>] )|(?<=LIMIT ))(?:'([^']*)'|(\d+))(?= [A-Z]|\)|$)")


class GeneratedQuery(NamedTuple):
    """A query and the text of its untyped parameters."""

    text: str
    is_ordered: bool = True
    parameters: tuple[str, ...] = ()


@cache
def _rules():
    _, *parts = re.split(r"(?m)^(\w+):", Path(__file__).with_name("grammar.txt").read_text(encoding="utf-8"))
    return {
        name: ["" if choice == "-" else choice for choice in re.split(r" ; |\n +", body.strip())]
        for name, body in zip(parts[::2], parts[1::2], strict=True)
    }


def _expand(rng, name, depth):
    rules, repeated = _rules(), {}
    if f"{name}0" in rules:
        name, depth = f"{name}0" if depth <= 0 or rng.random() < 0.15 else name, depth - (name != "number")

    def expansion(reference):
        text = _expand(rng, reference[1], depth)
        return repeated.setdefault(reference[1], text) if reference[2] else text

    return _REFERENCE.sub(expansion, rng.choice(rules[name]))


def generate(seed, number):
    """Return one of the queries of a seed. In some, parameters replace the literals of comparisons and LIMIT."""
    rng, parameters = random.Random(f"{seed}/{number}"), []
    text = _expand(rng, "query", rng.choice((1, 1, 2, 2, 3)))

    def parameter(literal):
        parameters.append(literal[2] or literal[1])
        return f"${len(parameters)}"

    if rng.random() < 0.25 and not re.search(r"GROUP BY .*[<=>] ", text):  # a key must be the same in both clauses
        text = _PARAMETER_SITE.sub(parameter, text)
    return GeneratedQuery(text.removeprefix("ordered "), text.startswith("ordered "), tuple(parameters))
