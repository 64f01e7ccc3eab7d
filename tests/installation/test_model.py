"""The model accepts what a correct server can return, and nothing else."""

import pytest

from tests.installation.model import Change, Correction, Insert, Row, TableModel, Violation, check_rows

ROW = Row(1, "north", "room1", 20, "open")
INSERT = Insert({ROW.key: ROW})
DELETE = Correction(lambda row: row.unit == "room1", lambda _: None)


def after(*changes: Change) -> TableModel:
    model = TableModel()
    for change in changes:
        model.begin(change)
        model.acknowledge(change)
    return model


@pytest.mark.parametrize(
    "rows", [[], [ROW, ROW], [ROW._replace(temp=21)], [ROW._replace(door=None)], [ROW, ROW._replace(time=2)]]
)
def test_lost_duplicated_changed_and_invented_readings_are_found(rows: list[Row]) -> None:
    after(INSERT).settle([ROW])
    with pytest.raises(Violation):
        after(INSERT).settle(rows)


def test_consecutive_changes_have_one_result() -> None:
    assert after(INSERT, DELETE).states[ROW.key] == {None}
    assert after(DELETE, INSERT).states[ROW.key] == {ROW}


def test_overlapping_changes_have_either_result_until_one_is_seen() -> None:
    model = TableModel()
    model.begin(INSERT)
    model.begin(DELETE)
    model.acknowledge(DELETE)
    model.acknowledge(INSERT)
    assert model.states[ROW.key] == {ROW, None}
    model.settle([])
    with pytest.raises(Violation):
        model.settle([ROW])


@pytest.mark.parametrize(("existed", "temps"), [(False, {None, 5}), (True, {5})])
def test_a_correction_can_miss_only_a_row_that_is_added_meanwhile(existed: bool, temps: set[int | None]) -> None:
    row = ROW._replace(temp=None)
    insert, update = Insert({row.key: row}), Correction(lambda old: old.temp is None, lambda old: old._replace(temp=5))
    model = after(*[Insert({row.key: row})] * existed)
    model.begin(update)
    model.begin(insert)
    model.acknowledge(insert)
    model.acknowledge(update)
    assert model.states[row.key] == {row._replace(temp=temp) for temp in temps}


def test_a_resent_insert_is_required_and_can_arrive_again() -> None:
    model = TableModel()
    model.begin(INSERT)
    model.acknowledge(INSERT, was_resent=True)
    assert model.states[ROW.key] == {ROW}
    model.begin(DELETE)
    model.acknowledge(DELETE)
    assert model.states[ROW.key] >= {ROW, None}


def test_a_backup_cannot_have_later_rows() -> None:
    model = TableModel()
    with model.watch() as states:
        model.begin(DELETE)
    model.begin(INSERT)
    with pytest.raises(Violation):
        check_rows("the backup", [ROW], states)
