"""UNDO brings back what a DELETE or UPDATE has removed from a table, and keeps what was written since."""

from random import Random

import pytest

from tests.coordinator.undo.support import (
    READINGS,
    WEEK,
    compact_everything,
    create_meters,
    everything,
    insert,
    listed,
    literal,
    readings,
    slip,
)
from tests.coordinator.views.support import CREATE_HOURLY, refreshed, refuses
from tests.support.simulated_cluster import Trial

MISTAKES = (
    "DELETE FROM meters",
    "DELETE FROM meters WHERE meter = 'a' AND time < 120000 OR meter = 'b' AND time > 60000",
    "DELETE FROM meters WHERE kw > 1 OR note IS NULL",
    "DELETE DEVICES FROM meters WHERE meter <> 'b'",
    "UPDATE meters SET kw = 0, note = NULL",
    "UPDATE meters SET model = NULL",
)


def test_each_kind_of_change_is_undone_in_the_table_and_its_view(trial, sql):
    sql(CREATE_HOURLY)
    before = everything(sql), refreshed(sql)
    for mistake in MISTAKES:
        number = slip(sql, mistake)
        assert everything(sql) != before[0]
        refreshed(sql)
        trial.restart_all()
        compact_everything(trial)
        assert sql.message(f"UNDO {number}").startswith(f"Statement {number} is undone. It had changed ")
        assert (everything(sql), refreshed(sql)) == before, mistake
    assert [row["state"] for row in listed(sql).values()] == ["UNDONE"] * len(MISTAKES)


def test_later_writes_stay(sql):
    update, delete = (
        slip(sql, "UPDATE meters SET kw = 7 WHERE time = 0"),
        slip(sql, "DELETE FROM meters WHERE time > 0"),
    )
    attributes = slip(sql, "UPDATE meters SET model = 'wrong'")
    insert(sql, [(0, "a", 9.0, None), (120_000, "a", 8.0, None), (5, "z", 1.0, "new")])
    sql("DELETE FROM meters WHERE time = 0 AND meter = 'b'")
    sql("UPDATE meters SET model = 'right' WHERE meter = 'a'")
    for number in (delete, f"{update} FORCE", f"{attributes} FORCE", update):
        sql(f"UNDO {number}")

    expected = {
        row[:2]: row for row in [*READINGS, (0, "a", 9.0, "ok"), (120_000, "a", 8.0, "ok"), (5, "z", 1.0, "new")]
    }
    del expected[0, "b"]
    assert readings(sql) == sorted(expected.values())
    assert sql("SELECT DISTINCT meter, model FROM meters ORDER BY 1") == [
        ("a", "right"),
        ("b", "model b"),
        ("c", None),
        ("z", None),
    ]


def test_columns_may_be_widened_renamed_and_dropped_meanwhile(sql):
    sql("ALTER TABLE meters ADD COLUMN pulses INT32")
    sql("UPDATE meters SET pulses = 1")
    before_widening = slip(sql, "UPDATE meters SET pulses = 2 WHERE meter = 'a'")
    sql("ALTER TABLE meters ALTER COLUMN pulses SET DATA TYPE DOUBLE")
    cleared, deleted = slip(sql, "UPDATE meters SET pulses = NULL WHERE meter = 'b'"), slip(sql, "DELETE FROM meters")
    sql("ALTER TABLE meters RENAME COLUMN pulses TO count")
    sql(f"PURGE UNDO {slip(sql, 'ALTER TABLE meters DROP COLUMN note')}")

    assert "were left out" in sql.message(f"UNDO {deleted}")
    sql(f"UNDO {cleared}")
    sql(f"UNDO {before_widening}")
    assert sql("SELECT time, meter, kw, count FROM meters ORDER BY 1, 2") == [(*row[:3], 1.0) for row in READINGS]


def test_a_dropped_table_must_be_brought_back_first(sql):
    deleted, dropped = slip(sql, "DELETE FROM meters"), slip(sql, "DROP TABLE meters")
    refuses(sql, f"UNDO {deleted}", f"nothing was changed.*first run UNDO {dropped}")
    assert listed(sql)[deleted]["state"] == "AVAILABLE"
    sql(f"UNDO {dropped}")
    sql(f"UNDO {deleted}")
    assert readings(sql) == READINGS


def test_statements_that_change_nothing_get_no_number(sql):
    for statement in (
        "UPDATE meters SET kw = 1 WHERE kw > 99",
        "DROP TABLE IF EXISTS none",
        "DELETE DEVICES FROM meters WHERE meter = 'x'",
    ):
        assert sql.undo_note(statement) == ""
    assert listed(sql) == {}


@pytest.mark.parametrize("seed", range(3))
def test_undoing_generated_mistakes_in_reverse_leaves_only_the_inserts(trial, sql, seed):
    rng = Random(seed)
    model = {(time, meter): [kw, note] for time, meter, kw, note in READINGS}
    numbers = []
    for step in range(14):
        time = rng.randrange(4) * WEEK + rng.randrange(5) * 60_000
        where = rng.choice((f"time >= {time}", f"time <= {time} AND meter = 'a'", "kw > 1", "note IS NULL"))
        head = rng.choice(
            ("DELETE FROM meters", f"UPDATE meters SET kw = {-step - 2}", "UPDATE meters SET note = NULL")
        )
        if note := sql.undo_note(f"{head} WHERE {where}"):
            numbers.append(int(note.split()[1]))
        row = time, rng.choice("abd"), rng.choice((None, rng.random())), rng.choice((None, f"note {step}"))
        sql(f"INSERT INTO meters (time, meter, kw, note) VALUES ({', '.join(map(literal, row))})")
        old = model.setdefault(row[:2], [None, None])
        old[:] = [earlier if value is None else value for earlier, value in zip(old, row[2:], strict=True)]
        rng.choice((trial.restart_all, lambda: compact_everything(trial), *[lambda: None] * 4))()
    for number in reversed(numbers):
        sql(f"UNDO {number}")
    assert readings(sql) == sorted((*key, *values) for key, values in model.items())


def test_a_shard_that_the_delete_opens_needs_no_rows():
    with Trial(1, nodes=1, replication=1, partition_shards=5, shard_min_devices=1) as trial:
        sql = create_meters(trial)
        for week, meter in enumerate("abc", 5):  # each partition lists its first bucket, but writes to only one
            insert(sql, [(week * WEEK, meter, 1.0, None)])
        before = readings(sql)
        sql(f"UNDO {slip(sql, 'DELETE FROM meters')}")
        assert readings(sql) == before


def test_a_repeated_undo_leaves_later_deletes_alone(sql):
    number = slip(sql, "DELETE FROM meters")
    sql(f"UNDO {number}")
    sql("DELETE FROM meters WHERE meter = 'b'")
    assert sql.message(f"UNDO {number}") == f"Statement {number} has already been undone."
    assert readings(sql) == [row for row in READINGS if row[1] != "b"]
