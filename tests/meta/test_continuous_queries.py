"""Continuous queries in the state of the meta group: which window is due, and that each is recorded once."""

from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.meta import MetaState, commands
from tests.support.meta_model import Meta

FIELDS: dict[str, Any] = {
    "statement": "CREATE CQ ...", "select": "SELECT ...", "user": "root", "zone": "Z",
    "every": 10, "boundary": 0, "start_offset": 30, "end_offset": 5, "skips": 0, "done": 100,
}  # fmt: skip


def create(meta: Meta, name: str = "c", **changed: Any) -> None:
    meta.do(partial(commands.CreateContinuousQuery, name=name, **{**FIELDS, **changed}))


@pytest.fixture
def meta() -> Meta:
    return Meta.founded()


def test_next_continuous_query_window_is_due_after_the_previous_one_ends(meta: Meta) -> None:
    create(meta)
    query = meta.state.continuous.get("c")
    assert query is not None
    assert [query.due(now) for now in (99, 109, 110, 119, 140)] == [None, None, 110, 110, 110]
    assert query.window(110) == (80, 105)
    meta.do(commands.EndWindow, "c", query.id, 110)
    (query,) = meta.state.continuous.all()
    assert (query.done, query.due(140)) == (110, 120)


def test_continuous_query_with_discard_policy_skips_overdue_windows(meta: Meta) -> None:
    create(meta, skips=1)
    (query,) = meta.state.continuous.all()
    assert [query.due(now) for now in (109, 110, 145)] == [None, 110, 140]


def test_stale_window_completion_reports_are_ignored(meta: Meta) -> None:
    """Stale reports that a continuous query has completed a window are ignored.

    The reports come from a former leader, or belong to a dropped query with the same name.
    """
    create(meta)
    (first,) = meta.state.continuous.all()
    meta.do(commands.EndWindow, "c", first.id, 130)
    meta.do(commands.EndWindow, "c", first.id, 110)
    assert meta.state.continuous.all()[0].done == 130
    meta.do(commands.DropContinuousQuery, "c")
    meta.do(commands.EndWindow, "c", first.id, 140)
    create(meta)
    meta.do(commands.EndWindow, "c", first.id, 150)
    assert meta.state.continuous.all()[0].done == 100


def test_duplicate_create_and_unknown_drop_of_a_continuous_query_fail(meta: Meta) -> None:
    create(meta)
    with pytest.raises(Exception, match="already"):
        create(meta)
    meta.refused(323, "CQ d doesn't exist.", commands.DropContinuousQuery, "d")


def test_continuous_queries_survive_a_meta_snapshot(meta: Meta) -> None:
    """Continuous queries survive a snapshot of the meta state.

    A snapshot without continuous queries keeps the format of older releases.
    """
    before = meta.state.dump()
    assert b"continuous" not in before
    create(meta)
    again = MetaState.load(meta.state.dump())
    assert again.continuous.all() == meta.state.continuous.all()
    assert again.dump() == meta.state.dump()


@given(st.integers(1, 50), st.integers(-100, 100), st.lists(st.integers(0, 60), max_size=20), st.booleans())
def test_each_continuous_query_window_is_due_at_most_once(every: int, done: int, steps: list[int], skips: bool) -> None:
    """Each window of a continuous query is due at most once.

    The oldest pending window is due, or the newest one if the query skips overdue windows.
    """
    meta, now = Meta.founded(), done
    create(meta, every=every, done=done, skips=int(skips))
    last = done
    for step in steps:
        now += step
        (query,) = meta.state.continuous.all()
        due_times = [time for time in range(done, now + 1, every) if time > last]
        assert query.due(now) == (due_times[-1 if skips else 0] if due_times else None)
        if due_times:
            last = due_times[-1 if skips else 0]
            meta.do(commands.EndWindow, "c", query.id, last)
