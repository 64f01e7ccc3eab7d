"""INSERT ... SELECT, SELECT INTO and the sessions of an import can be undone if they change a stored value."""

from itertools import count
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.load_sessions import LoadState
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.table_queries import inserts, overwrites, spool
from iotdb_cluster.query.planner import into
from tests.coordinator.undo.support import WEEK, everything, insert, listed, slip, tree_session
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

COLUMNS = [("meter", ClientType.STRING, TAG), ("kw", ClientType.DOUBLE, FIELD)]


@pytest.fixture(params=["small", "large"])
def _sizes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Take the paths of small loads, and those of large ones."""
    if request.param == "large":
        monkeypatch.setattr(overwrites, "SENT_ROWS_MAX", 1)
        monkeypatch.setattr(spool, "MEMORY_BYTES", 0)
        monkeypatch.setattr(into, "HELD_BYTES_MAX", 0)


def available(sql: SqlSession) -> list[int]:
    return [number for number, row in listed(sql).items() if row["state"] == "AVAILABLE"]


@pytest.mark.usefixtures("_sizes")
def test_insert_select_that_changes_no_value_has_no_record(sql: SqlSession) -> None:
    sql("CREATE TABLE counts (meter TAG, n INT32)")
    sql("INSERT INTO counts VALUES (1, 'a', 7)")
    sql("ALTER TABLE counts ALTER COLUMN n SET DATA TYPE INT64")
    for statement in (
        "INSERT INTO meters SELECT * FROM meters",
        "INSERT INTO meters (time, meter, kw) SELECT time + 5ms, meter, 9.5 FROM meters",
        "INSERT INTO meters (time, meter, kw) SELECT time, meter || '2', 8.5 FROM meters",
        "INSERT INTO meters (time, meter, kw) SELECT time, meter, CAST(NULL AS DOUBLE) FROM meters",
        "INSERT INTO meters (time, meter, note) SELECT time, meter, 'filled' FROM meters WHERE note IS NULL",
        "INSERT INTO meters (time, meter, model) SELECT time, meter, 'first' FROM meters WHERE meter = 'c'",
        "INSERT INTO counts SELECT * FROM counts",
        "INSERT INTO meters (time, meter, kw) VALUES (0, 'a', 77)",
    ):
        assert sql.undo_note(statement) == "", statement
    assert available(sql) == []


@pytest.mark.usefixtures("_sizes")
@pytest.mark.parametrize(
    "rows",
    [
        "(time, meter, kw) SELECT time, meter, coalesce(kw, 0) * 1000 + 1 FROM meters",
        "(time, meter, model) SELECT time, meter, 'other' FROM meters",
        # Only the last of many rows changes a value.
        "(time, meter, note) SELECT time + 1ms, meter, 'new' FROM meters "
        "UNION ALL SELECT max(time), 'b', 'odd' FROM meters WHERE note = 'ok'",
    ],
)
def test_undo_of_insert_select_restores_values_and_removes_new_rows(sql: SqlSession, rows: str) -> None:
    before = everything(sql)
    number = slip(sql, f"INSERT INTO meters {rows}")
    assert everything(sql) != before
    assert available(sql) == [number]
    insert(sql, [(5 * WEEK, "d", 0.5, None)])
    sql(f"UNDO {number}")
    assert everything(sql) == [*before, (5 * WEEK, "d", None, 0.5, None)]


def test_load_is_refused_without_space_for_its_undo(trial: Trial, sql: SqlSession) -> None:
    tree = tree_session(trial)
    tree("INSERT INTO root.yard.gate (time, a, b) VALUES (1, 1.5, 2.5)")
    before = everything(sql)
    importer = load_session(trial, "import 1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(trial.nodes[1].context.undo_space), "short_nodes", lambda *_: [1])
        with pytest.raises(CallerError, match="nothing was changed: this could not be undone"):
            sql("INSERT INTO meters (time, meter, kw) SELECT time, meter, 3.25 FROM meters")
        with pytest.raises(CallerError, match="nothing was changed: this could not be undone"):
            tree("SELECT a, a INTO root.yard.new(a), root.yard.gate(b) FROM root.yard.gate")
        assert describe(trial, importer)[0] is LoadState.REFUSED
        assert everything(sql) == before
        assert tree("SELECT ** FROM root.yard") == [(1.5, 2.5)]
        sql("INSERT INTO meters SELECT * FROM meters")
        sql("PURGE UNDO")
        note = sql.undo_note("INSERT INTO meters (time, meter, kw) SELECT time, meter, 3.25 FROM meters")
        assert note == "This cannot be undone, because node 1 is low on disk space."
        assert describe(trial, importer) == (LoadState.FINAL, note)


@pytest.mark.parametrize("command", ["UNDO {}", "PURGE UNDO"])
def test_record_changes_between_two_writes_of_its_load(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(spool, "MEMORY_BYTES", 0)
    monkeypatch.setattr(inserts, "SCAN_BATCH_ROWS", 12)
    before, before_write, calls = everything(sql), RecordedLoad.before_write, count()

    async def interfere(load: RecordedLoad, *arguments: Any) -> None:
        await before_write(load, *arguments)
        if next(calls) == 1:
            await SqlSession(trial).rows(command.format(load.statement.number))

    monkeypatch.setattr(RecordedLoad, "before_write", interfere)
    statement = "INSERT INTO meters (time, meter, kw) SELECT time, meter, 3.25 FROM meters"
    if command == "PURGE UNDO":
        assert sql.undo_note(statement).startswith("This can no longer be undone")
        assert sql("SELECT DISTINCT kw FROM meters") == [(3.25,)]
    else:
        with pytest.raises(CallerError, match="was run before this load had ended"):
            sql(statement)
        assert everything(sql) == before


def select_into(trial: Trial, tree: SqlSession, statement: str) -> tuple[str, list[Any]]:
    """Return the sentence about the undo of a SELECT INTO, and the numbers of points that it reports."""

    async def run() -> tuple[str, list[Any]]:
        options = {"fetch_rows": 100, "timeout_ms": 0, "query_id": tree.service.next_query_id()}
        result: Any = await tree.service.handler.execute(tree.session, statement, "any", **options)
        written = (await result.fetch(100)).columns[-1].tolist()
        await result.close()
        return result.header.undo, written

    return tuple(trial.run(run()))


@pytest.mark.usefixtures("_sizes")
def test_select_into_has_a_record_only_if_it_changes_a_value(trial: Trial, sql: SqlSession) -> None:
    tree = tree_session(trial)
    for gate in "abc":
        tree(f"INSERT INTO root.yard.{gate} (time, raw) VALUES (1, 1.5), (2, 2.5), ({WEEK}, 3.5)")
    copy = "SELECT raw AS kw INTO root.copy.::(kw) FROM root.yard.* {} ALIGN BY DEVICE"
    assert select_into(trial, tree, copy.format("WHERE time > 1")) == ("", [2, 2, 2])
    assert select_into(trial, tree, copy.format("WHERE time < 3")) == ("", [2, 2, 2])
    assert available(sql) == []
    assert tree("SELECT sum(kw) FROM root.copy.*") == [(7.5, 7.5, 7.5)]

    # The first devices only get new rows.
    tree("INSERT INTO root.yard.a (time, raw) VALUES (7, 10.0)")
    tree(f"INSERT INTO root.yard.c (time, raw) VALUES ({WEEK}, 103.5)")
    note, written = select_into(trial, tree, copy.format(""))
    (number,) = available(sql)
    assert note.startswith(f"UNDO {number} reverts this")
    assert written == [4, 3, 3]
    assert tree("SELECT sum(kw) FROM root.copy.*") == [(17.5, 7.5, 107.5)]
    sql(f"UNDO {number}")
    assert tree("SELECT sum(kw) FROM root.copy.*") == [(7.5, 7.5, 7.5)]


def test_select_into_a_series_that_its_user_cannot_read_has_a_record(trial: Trial, sql: SqlSession) -> None:
    tree = tree_session(trial)
    tree("INSERT INTO root.yard.a (time, raw) VALUES (1, 1.5)")
    tree("INSERT INTO root.vault.a (time, kw) VALUES (1, 8.5)")
    tree("CREATE USER clerk 'a-long-password'")
    tree("GRANT READ ON root.yard.** TO USER clerk")
    tree("GRANT WRITE_DATA ON root.vault.** TO USER clerk")
    clerk = SqlSession(trial, user="clerk", tables=False)
    note, _ = select_into(trial, clerk, "SELECT raw INTO root.vault.a(kw) FROM root.yard.a")
    (number,) = available(sql)
    assert note.startswith(f"The administrator can revert this with UNDO {number}")


def load_session(trial: Trial, text: str, node: int = 1, user: str = "root") -> SqlSession:
    sql = SqlSession(trial, node, user)
    sql.session.load = text
    return sql


def describe(trial: Trial, sql: SqlSession) -> tuple[LoadState, str]:
    return tuple(trial.run(sql.service.handler.describe_load(sql.session)))


def test_sessions_of_one_import_share_a_record_on_all_nodes() -> None:
    with Trial(2) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("pumps", COLUMNS, [(1, "a", 1.5), (2, "a", 2.5)])
        text = "import 5f --replace  user password.csv"
        sessions = [load_session(trial, text, node) for node in (1, 2, 3)]
        assert describe(trial, sessions[0]) == (LoadState.NEW, "")
        sessions[0].insert("created", COLUMNS, [(1, "a", 4.5)])
        sessions[1].insert("pumps", COLUMNS, [(1, "a", 5.5), (WEEK, "b", 6.5)])
        sessions[2].insert("pumps", COLUMNS, [(1, "a", 5.5), (2, "a", 7.5)])
        (number,) = available(sql)
        state, note = describe(trial, sessions[2])
        assert (state, note.split(" until")[0]) == (LoadState.RECORDED, f"UNDO {number} reverts this")
        assert describe(trial, load_session(trial, text.replace("5f", "60")))[0] is LoadState.NEW

        sql(f"UNDO {number}")
        assert describe(trial, sessions[1])[0] is LoadState.REFUSED
        with pytest.raises(CallerError, match=f"UNDO {number} was run before this import had ended"):
            sessions[1].insert("pumps", COLUMNS, [(2, "a", 9.5)])
        assert sql("SELECT * FROM pumps ORDER BY time") == [(1, "a", 1.5), (2, "a", 2.5)]
        assert sql("SELECT * FROM created") == []


def test_import_stops_once_its_record_has_ended(trial: Trial, sql: SqlSession) -> None:
    importer = load_session(trial, "import 7")
    importer.insert("meters", COLUMNS, [(0, "a", 5.5)])
    sql("PURGE UNDO")
    assert describe(trial, importer)[0] is LoadState.FINAL
    with pytest.raises(CallerError, match="can no longer be undone"):
        importer.insert("meters", COLUMNS, [(0, "b", 6.5)])
    assert available(sql) == []
