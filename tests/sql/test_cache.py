"""Tests the statement cache, which parses SELECTs only once if they differ only in timestamps or numbers in names."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import CURRENT_DIALECT, DIALECTS, Dialect
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.parser import parse_by_grammar

CONTEXT = ParseContext(now_ms=1_700_000_000_000)
Parse = Callable[[str, ParseContext, Dialect], Statement]
FORMS = [  # % is replaced with a number
    "select s1, s2 from root.a.d1 where time >= % and time < %",
    "select s1 from root.a.d1 where time>=% and time<%;",
    "select count(s1) from root.a.* where time > % group by ([%, %), 5m)",
    "select avg(s1) from root.a.d1 group by ([%,%),1h,2h)",
    "select s1 from root.a.d1 where s1 > % and time = %",
    "select s1 from root.a.d1 where time > % or time < %",
    "select s1 from root.a.d1 where time > -% and time < +%",
    "select s1 from root.a.d1 where s1 = '%' and time < %",
    "select s1 from root.a.d1 where s1 = ' % ' and time < 5",
    "select s1 from root.a.d1 where time in (%, %)",
    "select s1 from root.a.d% where time > %",
    "select s% from root.a.d1 where time > 7",
    "select s%, s2 from root.a%.d%, root.b%.*",
    "select count(s%), max_value(s1.t%) from root.a.d% group by ([%, %), 5m)",
    "select int%, lz% from root.a.d% where time > 7",
    "select s% as t% from root.a",
    "select s into t from root.a.d%",
    "select s% as t from root.a% where time > %",
    "select top_k(s%, 'k'='%') from root.a where time > %",
    "select last s% from root.a.%",
    "select s1 from root.a1 where s% > 5 and time < %",
    "select s% from root.a% where 5 < s% and root.a%.t% >= s%",
    "select s1 from root.a1 where `s%` + int% > 5 or not s% = 1",
    "select s1 from root.a1 where s5 > % and time < %",
    "select s1 from root.a1 group by ([2020-01-01, %), 5m)",
    "select s1 from root.a1 where s% > 5 group by ([%, %), 5m)",
    "select s1 from root.a1 where time < % group by level = 1 limit %",
    'select s1 from root."a%.b%" where time = % fill(int32[previous, 1m])',
    "select s1 from root.a.d1 where time > %ms",
    "select s1 from root.a.d1 where time > % - 1d",
    "select s1 from root.a.d1 where time > now() and time < %",
    "select s% from root.a.d% where time > now() - 1h30m and s1 is not null",
    "select round(avg(s% * 1000), 1) as watts from root.a.d% where time between % and %",
    "select s% + %, -s% from root.a where s2 = 'on' and s% = true",
    "select avg(s%) from root.a.d% group by ([now() - 1d, now()), 1h)",
    "select avg(s%) from root.a.d% group by ([0, now()), 1w)",
    "select avg(s1) from root.a.d% group by ([%, now()), 1w)",
    "select s%, now() from root.a where time in (now(), %)",
    "select s1 from root.a.d1 where time > 2020-01-01 and time < %",
    "select s1 from root.a.d1 where time > %.5",
    "select s1 from root.a.d1 where time > % limit % offset 3",
    "select last s1 from root.a.d1 where time >= %",
    "select s1 from root.a.d1 where time = % fill(double[linear, 1m, 1m])",
]
NUMBERS = st.integers(1, 10**20) | st.integers(2**63 - 2, 2**63 + 1) | st.sampled_from([0, 4, 5, 32, 64, 10**9, 10**10])


def filled(form: str, numbers: list[str]) -> str:
    others = iter(numbers)
    return re.sub("%", lambda _: next(others), form)


def outcome(read: Parse, text: str, dialect: Dialect, context: ParseContext = CONTEXT) -> object:
    try:
        return read(text, context, dialect)
    except CallerError as error:
        return error.code, error.message


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(form=st.sampled_from(FORMS), numbers=st.lists(NUMBERS.map(str), min_size=6, max_size=6))
@pytest.mark.parametrize("dialect", DIALECTS, ids=repr)
def test_cached_statement_with_other_numbers_matches_full_parse(
    dialect: Dialect, form: str, numbers: list[str]
) -> None:
    first = filled(form, [str(1_600_000_000_000 + index) for index in range(6)])
    then = filled(form, numbers)
    for step, text in enumerate((first, then, first)):
        context = replace(CONTEXT, now_ms=CONTEXT.now_ms + step * 3_000_000_007)
        assert outcome(parse, text, dialect, context) == outcome(parse_by_grammar, text, dialect, context)


@pytest.mark.parametrize(
    "form",
    [
        "select round(avg(s% * 1000), 1) as watts from root.a.d% where time between now() - 1d and now()",
        "select max_value(kw) from root.plant.press group by ([now() - 1d, now()), 1h)",
    ],
)
def test_a_panel_with_now_is_parsed_once_for_all_times(form: str) -> None:
    cache = StatementCache()
    for index in range(3):
        text, context = form.replace("%", str(index)), replace(CONTEXT, now_ms=CONTEXT.now_ms + index * 61_001)
        assert (cache.get(text, context, CURRENT_DIALECT) is None) == (index == 0)
        assert parse(text, context, CURRENT_DIALECT, cache) == parse_by_grammar(text, context, CURRENT_DIALECT)


def test_statements_differing_in_numbers_share_one_cache_entry() -> None:
    cache = StatementCache()
    for index in range(100):
        times = f"time >= {10**12 + index} and time < {10**12 + 2 * index + 1}"
        text = f"select one_entry{index % 7} from root.a.d{index} where {times}"
        assert parse(text, CONTEXT, cache=cache) == parse_by_grammar(text, CONTEXT)
    assert len(cache) == 1


def test_repeated_statement_returns_same_cached_object() -> None:
    cache = StatementCache()
    text = "select avg(s1) from root.a group by ([1600000000000, 1600000100000), 1h)"
    _, second, third = (parse(text, CONTEXT, cache=cache) for _ in range(3))
    assert third is second
    assert third == parse_by_grammar(text, CONTEXT)


@pytest.mark.parametrize("text", ["time > #", "time > # and time < 1600000000000"])
def test_literal_hash_sign_does_not_match_cache_placeholder(text: str) -> None:
    """A literal # in a statement does not match the statement cache's placeholder for numbers, also #."""
    parse("select s from root.a where time > 1600000000000", CONTEXT)
    parse("select s from root.a where time > 1600000000000 and time < 1600000000001", CONTEXT)
    with pytest.raises(CallerError):
        parse(f"select s from root.a where {text}", CONTEXT)


def test_cache_does_not_confuse_literal_with_equal_digit_in_name() -> None:
    """The statement cache does not confuse a literal with an equal digit in a name.

    In `s5 > 5`, changing the name's digit must not change the literal.
    """
    for index in (5, 1):
        text = f"select short from root.a where s{index} > 5 and time < 1600000000000"
        assert parse(text, CONTEXT) == parse_by_grammar(text, CONTEXT)
