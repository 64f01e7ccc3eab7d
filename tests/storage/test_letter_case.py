"""Searches in lower or upper case find exactly the strings that DuckDB's conversions match."""

import random

import duckdb
import pytest

from iotdb_cluster.common.columns import TextColumn
from iotdb_cluster.common.text_patterns import exact_pieces, in_any_case, like_patterns
from iotdb_cluster.storage.read import text_matching
from iotdb_cluster.storage.read.text_matching import CHANGED_TO_ASCII, matches_exactly, may_match

# With the neighbors of the letters in ASCII, and pairs of other characters that differ only in the case bit.
LETTERS = "aAzZiIkKsS@`[{ \0\u0130\u0131\u017f\u212a\u212b\u0307ßẞäÄ\ufb01"


@pytest.mark.parametrize("case", CHANGED_TO_ASCII)
def test_no_other_character_changes_to_ascii(case: str) -> None:
    characters = "SELECT chr(n::INTEGER) AS c FROM (FROM range(128, 55296) UNION ALL FROM range(57344, 1114112)) t(n)"
    with duckdb.connect() as engine:
        changed = f"SELECT c, {case}(c) AS other FROM ({characters}) WHERE ascii(other) < 128 OR length(other) <> 1"
        assert dict(engine.sql(changed).fetchall()) == CHANGED_TO_ASCII[case]


@pytest.mark.parametrize("case", ["", "lower", "upper"])
@pytest.mark.parametrize("seed", range(6))
def test_searches_agree_with_the_converted_strings(seed: int, case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_matching, "STEP_BYTES", 150 if seed % 2 else 1 << 19)
    rng = random.Random(seed)
    letters = LETTERS[: rng.choice((16, 20, None))]
    strings = ["".join(rng.choices(letters, k=rng.choice((0, 1, 2, 3, 9, 40)))) for _ in range(60)]
    with duckdb.connect() as engine:
        converted = [text for (text,) in engine.execute(f"SELECT {case}(unnest(?))", [strings]).fetchall()]
    column = TextColumn.of([text.encode() for text in ("before", *strings, "after")])[1:-1]
    tests = {"%{}%": str.__contains__, "{}%": str.startswith, "%{}": str.endswith, "{}": str.__eq__}
    found = 0
    for _ in range(150):
        length = rng.choice((1, 2, 3, 5, 8, 9, 17, 32, 33))
        source = rng.choice(rng.choice((strings, converted, converted)))
        part = rng.choice((source[:length], source[-length:], source[1 : 1 + length]))
        shape, test = rng.choice(list(tests.items()))
        expected = [test(text, part) for text in converted]
        assert may_match(column, in_any_case(like_patterns(shape.format(part), "")))[expected].all(), (shape, part)
        if pieces := exact_pieces(shape.format(part), "", bool(case), False):
            assert matches_exactly(column, pieces, case).tolist() == expected, (shape, part)
            found += any(expected)
    assert found > 10


def test_invalid_utf8_is_compared_as_bytes_and_forms_no_character_with_the_next_string() -> None:
    column = TextColumn.of([b"o\xe2\x84", b"\xaa", b"\xffOK\xc4", b"\xb0", b"\xcf\xcb", b"o\xe2\x84\xaa", b"\xe2"])
    assert matches_exactly(column, (b"", b"ok", b""), "lower").nonzero()[0].tolist() == [2, 5]
    assert not matches_exactly(column, (b"", b"i", b""), "lower").any()
