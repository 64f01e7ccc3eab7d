"""The queries of docs/recipes.md, and the results that it shows."""

import re
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

BERLIN = ZoneInfo("Europe/Berlin")
PAGE = (Path(__file__).parents[2] / "docs" / "recipes.md").read_text()
_EXAMPLE = re.compile(r"```sql\n(.*?)\n```\n\n?((?:\|[^\n]*\n)*)", re.DOTALL)


class Recipe(NamedTuple):
    """A query, and its result as a Markdown table."""

    query: str
    result: str


def examples(text: str) -> list[Recipe]:
    return [Recipe(*example) for example in _EXAMPLE.findall(text)]


SETUP = examples(PAGE)[0].query
# By their headings. The second one below a heading has the suffix " 2".
RECIPES = {
    section.partition("\n")[0] + (f" {number}" if number > 1 else ""): example
    for section in PAGE.split("\n### ")[1:]
    for number, example in enumerate(examples(section), 1)
}


def as_shown(names: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a result as the page does."""
    header, *lines = (f"| {' | '.join(map(_cell, row))} |\n" for row in (names, *rows))
    return "".join([header, "|---" * len(names), "|\n", *lines])


def _cell(value: object) -> str:
    if isinstance(value, datetime):
        local = value.astimezone(BERLIN).replace(tzinfo=None)
        return local.isoformat(" ", "milliseconds" if local.microsecond else "minutes")
    return "null" if value is None else f"{round(value, 2):g}" if isinstance(value, float) else str(value)
