"""For any text, the parser returns a statement or raises CallerError, in bounded time."""

from __future__ import annotations

import random
import re
import sys
import time
from types import FrameType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import STATEMENT_CHARS_MAX, STATEMENT_DEPTH_MAX
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.sql.parser import parse_by_grammar

CODES = (Status.SQL_PARSE_ERROR, Status.METADATA_ERROR)
CONTEXT = ParseContext()
SECONDS_MAX = 8.0  # the slowest takes about 0.5 s on an idle core


def parse_status(text: str) -> Status | None:
    """Parse a text and return its error code, or None if it is valid."""
    outcome: Statement | CallerError
    try:
        outcome = parse_by_grammar(text, CONTEXT)
    except CallerError as error:
        outcome = error
    if isinstance(outcome, CallerError):
        assert outcome.code in CODES
        assert 0 < len(outcome.message) < 1_000
        return outcome.code
    assert isinstance(outcome, Statement)
    hash(outcome)
    return None


@given(st.binary(max_size=200))
def test_parser_survives_random_bytes(data: bytes) -> None:
    parse_status(data.decode("utf-8", errors="replace"))
    parse_status(data.decode("latin-1"))


@given(st.text(alphabet=st.sampled_from(" \n'\"\\()[].,;*-+=<>!|&0123456789aeghmnorst:/T"), max_size=60))
def test_parser_survives_random_punctuation(text: str) -> None:
    parse_status(text)
    parse_status("SELECT " + text)
    parse_status("SELECT s FROM root.a WHERE " + text)


@settings(max_examples=10, deadline=None)
@given(st.integers(0, 2**32))
def test_parser_survives_mutated_statements(statements_ok: list[str], seed: int) -> None:
    rng = random.Random(seed)
    pieces = [re.findall(r"\s+|\w+|.", text) for text in statements_ok]
    for tokens in rng.sample(pieces, 150):
        changed = list(tokens)
        for _ in range(rng.randint(1, 3)):
            index = rng.randrange(len(changed))
            match rng.randrange(5):
                case 0 if len(changed) > 1:
                    del changed[index]
                case 1:
                    changed.insert(index, changed[rng.randrange(len(changed))])
                case 2:
                    changed[index] = rng.choice(rng.choice(pieces))
                case 3:
                    changed.insert(index, chr(rng.choice((0, 32, 39, 96, 0x4E2D, rng.randrange(1, 0xD000)))))
                case _:
                    changed = changed[: index + 1] + rng.choice(pieces)[-5:]
        parse_status("".join(changed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "SELECT a FROM root.a WHERE " + "(" * 1_000_000,
        "SELECT a FROM root.a WHERE " + "NOT (" * 500_000 + "a > 1" + ")" * 500_000,
        "SELECT a FROM root.a WHERE a IN " + "(" * 1_000_000,
        "SELECT " + "f(" * 1_000_000,
        "(" * 1_000_000,
        "SELECT '" + "\\'" * 1_000_000,
        "'\\" * 1_000_000,
        '"' * 1_000_001,
        "1d" * 2_000_000,
        "SELECT a FROM root.a WHERE time > now() " + "+ 1d " * 300_000,
        "SELECT a FROM root.a WHERE time > " + "1-" * 2_000_000,
        "SELECT a FROM root.a WHERE time > " + "1" * 4_000_000,
        "SELECT a FROM root.a WHERE time > 1-1-" + "1" * 4_000_000,
        "SELECT a FROM root.a WHERE " + "b" * 4_000_000 + " > 2021-01-01",
        "SELECT a FROM root.a WHERE time > '" + "b" * 4_000_000 + "'",
        "SELECT a FROM root.a LIMIT " + "9" * 4_000_000,
        "SELECT count(a) FROM root.a GROUP BY ([0, 5), " + "9" * 4_000_000 + "d)",
        "SELECT a FROM root" + ".a" * 2_000_000,
        "SELECT " + ", ".join(["a"] * 1_000_000) + " FROM root.a",
        "SELECT a FROM root.a WHERE " + " or ".join(["a > 1"] * 300_000),
        "INSERT INTO root.a(time" + ", a" * 600_000 + ") VALUES (1" + ", 1" * 600_000,
        "SELECT LAST " * 300_000,
        "LAST " * 500_000,
        " " * 4_000_000,
        "\n" * 4_000_000 + "x",
        "x" * (STATEMENT_CHARS_MAX + 1),
    ],
    ids=lambda text: text[:40].strip(),
)
def test_huge_invalid_statement_is_rejected_in_bounded_time(text: str) -> None:
    begin = time.monotonic()
    assert parse_status(text) in CODES
    assert time.monotonic() - begin < SECONDS_MAX


def test_parser_accepts_nesting_only_up_to_depth_limit() -> None:
    deep = STATEMENT_DEPTH_MAX
    for opening in ("(", "NOT (", "a > 1 AND (", "a > 1 OR (b > 2 AND NOT ("):
        count = deep // opening.count("(")
        parens = opening.count("(") * count
        inside = f"SELECT a FROM root.a WHERE {opening * count}x > 1{')' * parens}"
        assert parse_status(inside) is None
        more = (deep + 1) // opening.count("(") + 1
        beyond = f"SELECT a FROM root.a WHERE {opening * more}x > 1{')' * (opening.count('(') * more)}"
        assert parse_status(beyond) is Status.SQL_PARSE_ERROR


def test_sibling_parentheses_do_not_count_towards_depth_limit() -> None:
    assert parse_status("SELECT a FROM root.a WHERE " + " OR ".join(["(a > 1)"] * (2 * STATEMENT_DEPTH_MAX))) is None


def test_parser_does_not_recurse_on_nested_statement() -> None:
    text = f"SELECT a FROM root.a WHERE {'NOT (' * STATEMENT_DEPTH_MAX}x > 1{')' * STATEMENT_DEPTH_MAX}"
    limit = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(stack_depth() + 60)
        parse_by_grammar(text, CONTEXT)
    finally:
        sys.setrecursionlimit(limit)


def stack_depth() -> int:
    depth = 0
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        depth += 1
        frame = frame.f_back
    return depth
