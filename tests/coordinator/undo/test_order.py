"""An undo gives the rows that would exist without its statement, or names the later ones that are in its way."""

import re
from collections.abc import Callable
from random import Random

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from tests.coordinator.undo.support import READINGS, ended, everything, insert, listed, readings, slip, tree_session
from tests.coordinator.views.support import refuses

Rows = dict[tuple[int, str], list]
MINUTE = 60_000


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("UPDATE meters SET kw = 100", "UPDATE meters SET kw = kw + 1 WHERE meter = 'c' AND time BETWEEN 0 AND 5"),
        ("UPDATE meters SET kw = 100", "UPDATE meters SET note = 'high' WHERE kw > 50"),
        ("UPDATE meters SET kw = 100 WHERE time = 0", "DELETE FROM meters WHERE meter = 'a'"),
        ("DELETE FROM meters", "DELETE FROM meters"),
        ("DELETE FROM meters WHERE meter = 'a'", "UPDATE meters SET kw = kw * 1000"),
        ("DELETE FROM meters WHERE meter = 'a'", "UPDATE meters SET kw = 0 WHERE meter = 'a'"),
        ("DELETE FROM meters WHERE meter = 'a'", "UPDATE meters SET kw = 0 WHERE meter = 'b' AND kw < 0 OR kw > 1"),
        (
            "DELETE FROM meters WHERE meter = 'a'",
            "DELETE FROM meters WHERE meter = 'b' AND kw = (SELECT max(kw) FROM meters)",
        ),
        ("DELETE DEVICES FROM meters WHERE meter = 'b'", "UPDATE meters SET model = 'new' WHERE meter = 'b'"),
        ("UPDATE meters SET model = 'old'", "DELETE FROM meters WHERE model = 'old'"),
        ("UPDATE meters SET model = 'old'", "DELETE DEVICES FROM meters WHERE meter = 'c'"),
    ],
)
def test_a_later_statement_on_the_same_rows_goes_first(sql, first, second):
    before = everything(sql)
    older, newer = slip(sql, first), slip(sql, second)
    between = everything(sql)
    refuses(sql, f"UNDO {older}", f"nothing was changed.*first run UNDO {newer}[,.].*UNDO {older} FORCE")
    assert everything(sql) == between
    sql(f"UNDO {newer}")
    sql(f"UNDO {older}")
    assert everything(sql) == before


@pytest.mark.parametrize(
    "repair",
    ["UPDATE meters SET kw = kw / 100", "INSERT INTO meters (time, meter, kw) SELECT time, meter, 7 FROM meters"],
)
def test_a_refusal_says_that_force_loses_what_a_wrong_repair_has_overwritten(sql, repair):
    wrong = slip(sql, "UPDATE meters SET kw = kw * 1000")
    sql(repair)
    repaired = everything(sql)
    refuses(sql, f"UNDO {wrong}", "FORCE .*keep their present values, and the old ones are lost")
    sql(f"UNDO {wrong} FORCE")
    assert everything(sql) == repaired


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("DELETE FROM meters WHERE meter = 'a'", "UPDATE meters SET kw = kw * 1000 WHERE meter = 'b' AND kw > 0"),
        ("DELETE FROM meters WHERE time = 0", "DELETE FROM meters WHERE kw > 1 AND time > 0"),
        ("DELETE FROM meters WHERE kw = 0", "UPDATE meters SET kw = 5 WHERE time > 0"),
        ("UPDATE meters SET kw = 100", "UPDATE meters SET note = 'checked' WHERE note IS NULL"),
        ("UPDATE meters SET model = 'old'", "DELETE FROM meters WHERE kw > 1"),
        ("DELETE FROM meters WHERE time = 0", "UPDATE meters SET model = 'new'"),
    ],
)
def test_statements_on_other_values_are_undone_in_any_order(sql, first, second):
    before = everything(sql)
    number = slip(sql, second)
    without_first = everything(sql)
    sql(f"UNDO {number}")
    older, newer = slip(sql, first), slip(sql, second)
    sql(f"UNDO {older}")
    assert everything(sql) == without_first
    sql(f"UNDO {newer}")
    assert everything(sql) == before


@pytest.mark.parametrize("mistake", ["DELETE FROM meters", "DELETE DEVICES FROM meters", "UPDATE meters SET kw = NULL"])
@pytest.mark.parametrize("ending", ["PURGE", "FORCE"])
def test_rows_that_were_deleted_on_purpose_stay_deleted(trial, sql, mistake, ending):
    wrong = slip(sql, mistake)
    meant = slip(sql, "DELETE DEVICES FROM meters WHERE meter = 'b'"), slip(sql, "DELETE FROM meters WHERE time = 0")
    insert(sql, [(0, "a", None, "again")])
    for number in meant if ending == "PURGE" else ():
        sql(f"PURGE UNDO {number}")
    trial.restart_all()
    message = sql.message(f"UNDO {wrong} {ending * (ending == 'FORCE')}")
    assert (f"later statements ({meant[0]}, {meant[1]})" in message) == (ending == "FORCE")

    assert readings(sql) == [(0, "a", None, "again"), *(row for row in READINGS if row[0] and row[1] != "b")]
    assert sorted(sql("SHOW DEVICES FROM meters")) == [("a", "model a"), ("c", None)]
    assert set(meant) <= set(ended(sql))
    sql("PURGE UNDO")
    assert trial.state().undo.endings.selections == []


def test_a_final_statement_that_depends_on_values_takes_force(sql):
    wrong = slip(sql, "DELETE FROM meters WHERE meter = 'c'")
    sql(f"PURGE UNDO {slip(sql, 'DELETE FROM meters WHERE kw < 0')}")
    refuses(sql, f"UNDO {wrong}", rf"\(DELETE FROM meters \.\.\.\).*is final. UNDO {wrong} FORCE")
    sql(f"UNDO {wrong} FORCE")
    assert readings(sql) == READINGS


def test_too_many_final_statements_are_kept_by_their_bounds(trial, sql, monkeypatch):
    monkeypatch.setattr("iotdb_cluster.meta.undo_endings.FINAL_SELECTIONS_MAX", 4)
    early, late = slip(sql, "DELETE FROM meters WHERE time = 0"), slip(sql, "DELETE FROM meters WHERE time = 60000")
    for time in range(MINUTE, MINUTE + 10):
        sql(f"PURGE UNDO {slip(sql, f'DELETE FROM meters WHERE time = {time}')}")
    assert len(trial.state().undo.endings.selections) <= 4
    refuses(sql, f"UNDO {late}", "is final")
    sql(f"UNDO {early}")
    assert readings(sql) == [row for row in READINGS if row[0] != MINUTE]


@pytest.mark.parametrize(
    ("drop", "later"),
    [
        ("DROP TABLE meters", "DELETE FROM meters WHERE meter = 'z'"),
        ("DROP TABLE meters", "ALTER TABLE meters DROP COLUMN kw"),
        ("ALTER TABLE meters DROP COLUMN kw", "UPDATE meters SET kw = 0"),
        ("ALTER TABLE meters DROP COLUMN kw", "DELETE FROM meters WHERE meter = 'z'"),
        ("ALTER TABLE meters DROP COLUMN kw", "ALTER TABLE meters DROP COLUMN kw"),
    ],
)
def test_statements_on_an_interim_table_or_column_go_first(sql, drop, later):
    older = slip(sql, drop)
    sql(
        "CREATE TABLE meters (meter TAG, kw DOUBLE)"
        if "DROP TABLE" in drop
        else "ALTER TABLE meters ADD COLUMN kw DOUBLE"
    )
    insert(sql, [(7, "z", 4.5)], "time, meter, kw")
    newer = slip(sql, later)
    refuses(sql, f"UNDO {older}", f"nothing was changed.*first run UNDO {newer}")
    sql(f"UNDO {newer}")
    sql(f"UNDO {older}")
    assert readings(sql) == sorted([*READINGS, (7, "z", 4.5, None)], key=lambda row: row[:2])


def test_deletes_in_the_tree_are_respected_series_by_series(trial):
    tree = tree_session(trial)
    for device in "ab":
        tree(f"INSERT INTO root.grid.{device}(time, amps, volts) VALUES (1, 1, 2), (2, 3, 4)")
    wrong = slip(tree, "DELETE TIMESERIES root.grid.**")
    meant = slip(tree, "DELETE FROM root.**.*olts WHERE time > 1")
    refuses(tree, f"UNDO {wrong}", f"first run UNDO {meant}")
    tree("INSERT INTO root.grid.b(time, amps) VALUES (9, 9)")
    slip(tree, "DELETE TIMESERIES root.grid.b.amps")
    tree(f"UNDO {wrong} FORCE")
    assert [row[0] for row in tree("SHOW TIMESERIES")] == ["root.grid.a.amps", "root.grid.a.volts", "root.grid.b.volts"]
    assert tree("SELECT a.amps, a.volts, b.volts FROM root.grid") == [(1, 2, 2), (3, None, None)]


def test_deletes_stay_undoable_when_their_database_is_merged_into_a_new_one(trial):
    tree = tree_session(trial)
    tree("INSERT INTO root.grid.a(time, amps, volts) VALUES (1, 1, 2), (2, 3, 4), (3, 5, 6)")
    points, series = slip(tree, "DELETE FROM root.grid.a.amps"), slip(tree, "DELETE TIMESERIES root.grid.a.volts")
    tree(f"PURGE UNDO {slip(tree, 'DELETE FROM root.grid.a.* WHERE time = 2')}")
    for time in (4, 5):
        dropped = slip(tree, "DELETE DATABASE root.grid")
        tree(f"INSERT INTO root.grid.a(time, amps) VALUES ({time}, 9)")
        refuses(tree, f"UNDO {points}", f"first run UNDO {dropped}")
        tree(f"UNDO {dropped}")
        trial.restart_all()
    tree(f"UNDO {points}")
    tree(f"UNDO {series}")
    assert tree("SELECT amps, volts FROM root.grid.a") == [(1, 2), (5, 6), (9, None), (9, None)]
    trial.poll(lambda: not trial.state().registry.all_set_aside())


def test_a_later_equal_value_stays_among_many_statements_on_its_time(sql):
    numbers = [slip(sql, f"UPDATE meters SET kw = {value} WHERE time = 0 AND meter < 'c'") for value in range(1, 21)]
    insert(sql, [(0, "a", 20.0, None)])
    for number in reversed(numbers):
        sql(f"UNDO {number}")
    assert readings(sql) == [(0, "a", 20.0, "ok"), *READINGS[1:]]


def test_a_statement_cannot_overtake_a_running_undo(trial, sql, monkeypatch):
    monkeypatch.setattr("iotdb_cluster.coordinator.undo.runner.RUNNING_MAX", 0)
    wrong = slip(sql, "DELETE FROM meters WHERE meter = 'a'")
    record, node = trial.state().undo.numbered(wrong), trial.built()[0].context
    begin = commands.BeginUndo(wrong, commands.UndoCheck(record.id, record.selections))
    trial.run(node.meta.propose(begin, node.write_deadline()))
    refuses(sql, "DELETE FROM meters WHERE time = 0", f"UNDO {wrong} is still bringing back rows")
    slip(sql, "DELETE FROM meters WHERE meter = 'b'")
    monkeypatch.undo()
    sql(f"UNDO {wrong}")
    assert readings(sql) == [row for row in READINGS if row[1] != "b"]


def test_an_undo_does_not_begin_on_an_outdated_check(trial, sql):
    record = trial.state().undo.numbered(slip(sql, "DELETE FROM meters WHERE meter = 'a'"))
    slip(sql, "DELETE FROM meters WHERE time = 0")
    node = trial.built()[0].context
    begin = commands.BeginUndo(record.number, commands.UndoCheck(record.id, record.selections))
    assert trial.run(node.meta.propose(begin, node.write_deadline())) == {}
    assert listed(sql)[record.number]["state"] == "AVAILABLE"


def _draw_statement(rng: Random, step: int) -> tuple[str, Callable[[Rows], None]]:
    """Return a statement, and a function that applies it to rows."""
    time, meter = rng.randrange(4) * MINUTE, rng.choice("abc")
    where, selects = rng.choice(
        (
            (f"meter = '{meter}'", lambda key, _: key[1] == meter),
            (f"time = {time}", lambda key, _: key[0] == time),
            (f"time <= {time} AND meter = '{meter}'", lambda key, _: key[0] <= time and key[1] == meter),
            (f"kw > 0.2 AND time = {time}", lambda key, row: key[0] == time and (row[0] or 0) > 0.2),
            (f"note IS NULL AND meter = '{meter}'", lambda key, row: key[1] == meter and row[1] is None),
        )
    )
    head, change = rng.choice(
        (
            ("DELETE FROM meters", lambda _: None),
            ("UPDATE meters SET kw = kw + 100", lambda row: [None if row[0] is None else row[0] + 100, row[1]]),
            (f"UPDATE meters SET note = 'set {step}'", lambda row: [row[0], f"set {step}"]),
        )
    )

    def apply_statement(rows: Rows) -> None:
        for key in [key for key, row in rows.items() if selects(key, row)]:
            if (changed := change(rows.pop(key))) is not None:
                rows[key] = changed

    def apply_insert(rows: Rows) -> None:
        rows.setdefault((time, meter), [None, None])[0] = -step - 0.5

    if rng.random() < 0.3:
        return f"INSERT INTO meters (time, meter, kw) VALUES ({time}, '{meter}', {-step - 0.5})", apply_insert
    return f"{head} WHERE {where}", apply_statement


@pytest.mark.parametrize("seed", range(4))
def test_generated_undos_in_any_order_equal_a_replay_without_them(sql, seed):
    rng, history, undone = Random(seed), [], set()

    def replayed():
        rows = {row[:2]: list(row[2:]) for row in READINGS}
        for number, apply in history:
            if number not in undone:
                apply(rows)
        return [(*key, *rows[key]) for key in sorted(rows)]

    def undo(number):
        try:
            sql(f"UNDO {number}")
            undone.add(number)
        except CallerError as error:
            refusal = error.message
        assert readings(sql) == replayed()
        if number in undone:
            return True
        if match := re.search(r"first run UNDO (\d+)", refusal):
            return undo(int(match[1])) and undo(number)
        assert "is final" in refusal
        return False

    for step in range(30):
        available = [number for number, row in listed(sql).items() if row["state"] == "AVAILABLE"]
        if available and (chance := rng.random()) < 0.3:
            undo(rng.choice(available)) if chance > 0.06 else sql(f"PURGE UNDO {rng.choice(available)}")
        else:
            statement, apply = _draw_statement(rng, step)
            note = sql.undo_note(statement)
            history.append((int(note.split()[1]) if note else None, apply))
    assert undone
