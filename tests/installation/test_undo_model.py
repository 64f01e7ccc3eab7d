"""The replay that the histories of undos are compared with. No cluster runs here."""

import pytest

from tests.installation.undoing import effects
from tests.installation.undoing.effects import Selection
from tests.installation.undoing.model import Effect, Entry, History, Named, State, View

METERS, KW = Named(1, "meters"), Named(2, "kw")
NEW_METERS, NEW_KW = Named(3, "meters"), Named(4, "kw")


def _history(*later: Effect) -> History:
    """Return a history that stores two readings, and then has some other statements."""
    history = History(is_tree=False)
    for effect in (effects.write(METERS, {(0, "a"): {KW: 5}, (1, "a"): {KW: 7}}), *later):
        history.append(Entry("", effect))
    return history


def _values(state: State) -> list[tuple[str, int, float]]:
    return sorted((state.tables[table_id].name, time, value) for table_id, (time, _), _, value in state.cells())


def test_a_later_statement_also_applies_to_the_rows_that_come_back() -> None:
    history = _history(
        effects.delete(METERS, Selection(times=(0, 0))),
        effects.update(METERS, Selection(), KW, lambda cell: cell(KW) * 2),
    )
    assert _values(history.state) == [("meters", 1, 14)]
    assert _values(history.without(history.entries[1])) == [("meters", 0, 10), ("meters", 1, 14)]


def test_a_sender_that_has_created_a_table_again_reaches_the_old_one() -> None:
    history = _history(effects.drop_tables([METERS]), effects.write(NEW_METERS, {(1, "a"): {NEW_KW: 9}}))
    history.remove(history.entries[1])
    assert _values(history.state) == [("meters", 0, 5), ("meters", 1, 9)]
    assert history.state.tables[METERS.id].columns == {KW.id: "kw"}


def test_a_table_that_was_renamed_into_place_must_leave_before_the_old_one_returns() -> None:
    copy = Named(3, "copy")
    history = _history(
        effects.write(copy, {(0, "a"): {NEW_KW: 1}}),
        effects.drop_tables([METERS]),
        effects.rename_table(copy, "meters"),
    )
    drop = history.entries[2]
    assert not history.without(drop).has_unique_names
    history.append(Entry("", effects.rename_table(NEW_METERS, "aside")))
    assert _values(history.without(drop)) == [("aside", 0, 1), ("meters", 0, 5), ("meters", 1, 7)]


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_table_that_was_set_aside_can_be_merged_after_all_unless_it_was_restored(is_restored: bool) -> None:
    history = _history(effects.drop_tables([METERS]), effects.write(NEW_METERS, {(2, "a"): {NEW_KW: 9}}))
    history.keep_separate([NEW_METERS] if is_restored else [])
    history.set_aside(NEW_METERS)
    assert not history.without(history.entries[1]).has_unique_names
    history.offer_for_merging(NEW_METERS)
    assert history.without(history.entries[1]).has_unique_names is not is_restored


def test_a_merge_finds_no_empty_cell_without_the_delete() -> None:
    history = _history(effects.delete(METERS, Selection()), effects.fill(METERS, {(0, "a"): {KW: 3}}, {}))
    assert _values(history.state) == [("meters", 0, 3)]
    assert _values(history.without(history.entries[1])) == [("meters", 0, 5), ("meters", 1, 7)]


def test_a_window_freezes_with_the_rows_that_it_would_have_had() -> None:
    history = _history(
        lambda state: setattr(state, "view", View(METERS.id, KW.id)),
        effects.delete(METERS, Selection(times=(1, 1))),
        effects.expire(METERS, 3_600_000),
    )
    assert history.state.view_groups() == {(0, "a"): (1, 5)}
    assert history.without(history.entries[2]).view_groups() == {(0, "a"): (2, 12)}
