"""What the model allows the center to have before and after a loss of data."""

from tests.installation.copies import CopyModel
from tests.installation.model import Row

START_MS = 100
OLD = Row(1, "north", "a", 20, "shut")
CORRECTED = OLD._replace(temp=21)
FUTURE = OLD._replace(time=900)


def having(*rows: Row) -> CopyModel:
    copy = CopyModel(START_MS)
    copy.record(rows)
    copy.settle(rows, rows)
    return copy


def test_the_center_follows_corrections_but_not_expiry() -> None:
    assert having(OLD, FUTURE).states([CORRECTED], []) == {OLD.key: {CORRECTED}, FUTURE.key: {None}}
    assert having(OLD).states([], [OLD]) == {OLD.key: {OLD}}


def test_a_restored_edge_undoes_no_correction_but_can_make_new_ones() -> None:
    copy = having(CORRECTED)
    copy.record_break(200)
    assert copy.states([OLD], []) == {OLD.key: {CORRECTED}}
    copy.settle([OLD], [CORRECTED])
    newer = OLD._replace(temp=22)
    assert copy.states([newer], []) == {OLD.key: {newer}}


def test_a_delete_after_a_break_removes_only_rows_after_the_horizon() -> None:
    copy = having(OLD, FUTURE)
    copy.record_break(200)
    copy.settle([OLD, FUTURE], [OLD, FUTURE])
    assert copy.states([], []) == {OLD.key: {OLD}, FUTURE.key: {None}}


def test_a_restored_center_gets_all_values_again_and_may_have_deleted_rows() -> None:
    copy = having(OLD, FUTURE)
    copy.record_center_loss(200)
    states = copy.states([CORRECTED], [])
    assert states[OLD.key] == {CORRECTED}
    assert states[FUTURE.key] >= {None, FUTURE}
