"""Random conditions on strings, each as storage's patterns and as a plain Python test."""

import random
import re
from collections.abc import Callable, Sequence

from iotdb_cluster.common import text_patterns
from iotdb_cluster.common.text_patterns import TextPatterns

TextCondition = tuple[TextPatterns, Callable[[str], object]]


def random_text_condition(rng: random.Random, strings: Sequence[str], depth: int = 0) -> TextCondition:
    """Return a condition that is made from some of the strings, so that it often holds."""
    text = rng.choice(strings)
    begin, end = sorted(rng.choices(range(len(text) + 1), k=2))
    values = [text, *rng.choices(strings, k=rng.choice((0, 0, 2))), *map(str, range(rng.choice((0, 0, 6))))]
    if depth < 2 and rng.random() < 0.2:
        (left, first), (right, second) = (random_text_condition(rng, strings, depth + 1) for _ in range(2))
        if rng.random() < 0.5:
            return text_patterns.either(left, right), lambda cell: first(cell) or second(cell)
        return text_patterns.stricter(left, right), lambda cell: first(cell) and second(cell)
    conditions: list[TextCondition] = [
        *[(text_patterns.one_of(values), values.__contains__)] * 2,
        (text_patterns.starting_with(text[:end]), lambda cell: cell.startswith(text[:end])),
        (text_patterns.ending_with(text[begin:]), lambda cell: cell.endswith(text[begin:])),
        (text_patterns.containing(text[begin:end]), lambda cell: text[begin:end] in cell),
        *(_like(rng, text, ignores_case) for ignores_case in (False, True)),
        _regex(rng, text[begin:end][:12]),
    ]
    return rng.choice(conditions)


def _like(rng: random.Random, text: str, ignores_case: bool) -> TextCondition:
    pattern, regex, changed = "", "", rng.sample(range(len(text)), min(len(text), rng.randrange(4)))
    for index, character in enumerate(text):
        wildcard = rng.choice("%_") if index in changed else ""
        character = rng.choice((character, character.swapcase()[0])) if ignores_case else character
        pattern += wildcard or "\\" * (character in "%_\\") + character
        regex += {"%": ".*", "_": "."}.get(wildcard) or re.escape(character)
    compiled = re.compile(regex, re.DOTALL | (re.IGNORECASE if ignores_case else re.NOFLAG))
    return text_patterns.like_patterns(pattern, "\\", ignores_case), compiled.fullmatch


def _regex(rng: random.Random, text: str) -> TextCondition:
    extras = (*[""] * 12, "?", "*", "+", "x?", "y*?", "|", "$", "{0}", "[z]?")
    regex = rng.choice(("", "^")) + "".join(
        (character if character.isalnum() else ".") + rng.choice(extras) for character in text
    )
    return text_patterns.regex_patterns(regex), re.compile(regex).search
