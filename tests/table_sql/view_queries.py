"""Moves parts of a generated query into views. The original query is then the reference for the result."""

import random
import re
from collections.abc import Callable
from itertools import accumulate, count

TABLE = re.compile(r"(?<=FROM |JOIN )(m|n|moved)\b(?![.(])")
SUBQUERY = re.compile(r"(?<=FROM |JOIN )\(SELECT ")
STRING = re.compile("'[^']*'")


def with_views(rng: random.Random, query: str, define: Callable[[str, str], bool]) -> str:
    """Return an equivalent query in which views replace some tables and subqueries, or all of it.

    `define` creates or replaces a view, and returns False if its query is refused, as a correlated one is.
    """
    names = (f"v{number}" for number in count())

    def table(match: re.Match[str]) -> str:
        if f"{match[0]}." in query or rng.random() < 0.5:
            return match[0]
        name = next(names)
        assert define(name, f"SELECT * FROM {match[0]}")
        return name

    query = TABLE.sub(table, query)
    for start in reversed([match.start() for match in SUBQUERY.finditer(query)]):  # inner subqueries come first
        plain = STRING.sub(lambda match: " " * len(match[0]), query[start:])
        end = start + list(accumulate((letter == "(") - (letter == ")") for letter in plain)).index(0)
        if rng.random() < 0.8 and define(name := next(names), query[start + 1 : end]):
            query = query[:start] + name + query[end + 1 :]
    return f"SELECT * FROM {name}" if rng.random() < 0.3 and define(name := next(names), query) else query
