"""Paths, names and patterns; patterns against a second, slower computation."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.schema import (
    PathPattern,
    check_series_path,
    database_for,
    join_path,
    parent_path,
    split_device,
    split_path,
)
from iotdb_cluster.schema.paths import check_database_path

NAMES = st.sampled_from(["a", "ab", "abc", "b", '"a.b"', '"a"', "a-b", "汉", '"x\\".y"'])
PATHS = st.lists(NAMES, min_size=0, max_size=4).map(lambda nodes: ("root", *nodes))
PATTERN_NODES = st.one_of(NAMES, st.sampled_from(["*", "a*", "ab*", "b*"]))
PATTERNS = st.builds(
    lambda nodes, below, stars: PathPattern(("root", *nodes), below, stars),
    st.lists(PATTERN_NODES, max_size=4),
    st.booleans(),
    st.booleans(),
)


def naive_match(pattern: PathPattern, path: tuple[str, ...]) -> bool:
    if not pattern.nodes:
        return pattern.below or not path
    if not path:
        return False
    head, name = pattern.nodes[0], path[0]
    fits = head in ("*", name) or (pattern.prefix_stars and head[-1] == "*" and name[: len(head) - 1] == head[:-1])
    return fits and naive_match(PathPattern(pattern.nodes[1:], pattern.below, pattern.prefix_stars), path[1:])


@given(PATTERNS, PATHS)
def test_match_and_regex_agree_with_the_naive_matcher(pattern: PathPattern, path: tuple[str, ...]) -> None:
    expected = naive_match(pattern, path)
    assert pattern.matches(path) is expected
    assert bool(re.fullmatch(pattern.regex(), join_path(path))) is expected


@given(PATTERNS, PATHS, st.lists(NAMES, max_size=3))
def test_pattern_touches_every_prefix_of_a_matching_path(
    pattern: PathPattern, prefix: tuple[str, ...], more: list[str]
) -> None:
    if naive_match(pattern, (*prefix, *more)):
        assert pattern.touches(prefix)


@given(PATHS)
def test_split_path_and_join_path_are_inverses(path: tuple[str, ...]) -> None:
    assert split_path(join_path(path)) == path
    if len(path) > 1:
        assert split_device(join_path(path)) == (join_path(path[:-1]), path[-1])
    assert parent_path(join_path(path)) == join_path(path[:-1])


@given(st.text(alphabet='ab."\\*', max_size=12))
def test_split_path_round_trips_or_rejects_any_string(text: str) -> None:
    refused = re.fullmatch(r'(?:(?:[^."]+|"(?:[^"\\]|\\.)+")(?:\.(?!$)|$))+', text) is None
    if refused:
        with pytest.raises(CallerError) as caught:
            split_path(text)
        assert caught.value.code is Status.EXECUTE_STATEMENT_ERROR
        assert caught.value.message.endswith("is not a legal path")
        return
    nodes = split_path(text)
    assert join_path(nodes) == text
    assert all(nodes)


@pytest.mark.parametrize("path", ["", ".", "root..x", "root.", ".root", 'root."a', 'root.a"b"', 'root."a"b', 'root.""'])
def test_split_path_rejects_malformed_paths(path: str) -> None:
    with pytest.raises(CallerError) as caught:
        split_path(path)
    assert caught.value.code is Status.EXECUTE_STATEMENT_ERROR


def test_path_with_too_many_nodes_is_rejected() -> None:
    with pytest.raises(CallerError):
        split_path("root" + ".a" * 256)


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("root.x", "root.x is not a legal path"),
        ("ROOT.a.b", "ROOT.a.b is not a legal path"),
        ("root.sg.d.time", "root.sg.d.time is not a legal path"),
        ("root.sg.d.TimeStamp", "root.sg.d.TimeStamp is not a legal path"),
        ("root.sg.d.a;b", "The timeseries name contains unsupported character. root.sg.d.a;b is not a legal path"),
        ("root.a.*", "The timeseries name contains unsupported character. root.a.* is not a legal path"),
        ("root.a.d*.s", "The timeseries name contains unsupported character. root.a.d*.s is not a legal path"),
        ("root.sg.d.a\nb", "The timeseries name contains unsupported character. root.sg.d.a\nb is not a legal path"),
    ],
)
def test_invalid_series_paths_are_rejected(path: str, message: str) -> None:
    with pytest.raises(CallerError) as caught:
        check_series_path(path)
    assert (caught.value.code, caught.value.message) == (Status.PATH_ILLEGAL, message)


@pytest.mark.parametrize(
    "path", ["root.a.b", 'root.a."x.y;z"', "root.a.b c,d", "root.a.*b", "root.汉.字", "root.sg.timer"]
)
def test_valid_series_paths_are_accepted(path: str) -> None:
    assert join_path(check_series_path(path)) == path


@pytest.mark.parametrize("path", ["root.ln", "root.a-b", "root.größe", "root.汉字", "root.1", "root.a.b_c"])
def test_valid_database_paths_are_accepted(path: str) -> None:
    check_database_path(path)


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("root", "root is not a legal path"),
        ("ln.a", "ln.a is not a legal path"),
        (
            "root.a b",
            "The storage group name can only be characters, numbers and underscores. root.a b is not a legal path",
        ),
        (
            "root.*",
            "The storage group name can only be characters, numbers and underscores. root.* is not a legal path",
        ),
    ],
)
def test_invalid_database_paths_are_rejected(path: str, message: str) -> None:
    with pytest.raises(CallerError) as caught:
        check_database_path(path)
    assert (caught.value.code, caught.value.message) == (Status.PATH_ILLEGAL, message)


def test_auto_created_database_is_the_path_prefix_at_the_given_level() -> None:
    assert database_for(("root", "sg1", "d1")) == "root.sg1"
    assert database_for(("root", "a", "b", "c"), 2) == "root.a.b"
    for nodes in (("root",), ("root", "a b", "d")):
        with pytest.raises(CallerError):
            database_for(nodes)


def test_0_12_path_pattern_rejects_the_double_wildcard() -> None:
    with pytest.raises(CallerError):
        PathPattern.parse("root.**")


def test_literal_prefix_ends_before_the_first_wildcard() -> None:
    assert PathPattern.parse("root.a.*.b").literal_prefix == ("root", "a")
    assert PathPattern.parse("root.a.b*").literal_prefix == ("root", "a")
    assert PathPattern.parse("root.a.b*", prefix_stars=False).literal_prefix == ("root", "a", "b*")
    assert not PathPattern.exact("root.a.b").has_wildcard
