"""Tests which mutations are generated, their ids, and their patches."""

import pytest

from tests.mutations.sample import draw, mutations_of


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("x = 'é' < b", {"x = 'é' <= b", "x = 'é' >= b"}),
        ("return a and b", {"return a or b", "return a", "return b"}),
        ("return min(a, key=b)", {"return max(a, key=b)", "return min(a)"}),
        ("return sum(a for a in b if a)", {"return sum(a for a in b)"}),
        ("return f'{a + b}'", {"return f'{a - b}'"}),
        ("a.b = True", {"pass", "a.b = False"}),
        ("x: int | None = 1", {"x: int | None = 0"}),
        ("raise Late(f'{a + 1}', retry=b)", {"pass", "raise Late(f'{a + 1}')"}),
        ("if a > 1: logger.info('%d', a + 1)", set()),
        ("check(a < b, 'order')", set()),
    ],
)
def test_mutations_of_a_statement(statement: str, expected: set[str]) -> None:
    header = "LIMIT = 1 + 2\ndef f(a, b):\n    "
    mutations = mutations_of("a.py", header + statement)
    assert {mutation.mutated_source().removeprefix(header) for mutation in mutations} == expected


def test_ids_are_unique_and_the_sample_survives_edits_elsewhere() -> None:
    source = "def f(a):\n    a.add(1)\n    a.add(1)\n    return a < 1\n"
    edited = "import os\n" + source.replace("(a):\n", "(a):\n    a.add(2)\n")
    before, after = ([mutation.id for mutation in draw(mutations_of("a.py", text), 1, 99)] for text in (source, edited))
    assert len(set(before)) == len(before) == 7
    assert [name for name in after if name in before] == before
