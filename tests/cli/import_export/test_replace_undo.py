"""One UNDO reverts a whole `import --replace`, and an import that changes no value has no record."""

import re
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import Disconnected, ServerConnection
from iotdb_cluster.cli.import_export import tablet_sender
from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines
from tests.support.tsfile_writer import write_tsfile

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000


def readings(name: str, steps: range, factor: float) -> str:
    return write_lines(name, "time,kwh", *(f"{T0 + step},{step * factor + 0.5}" for step in steps))


def numbers(db: ImportDatabase) -> set[int]:
    return {row[0] for row in fetch(db.tables, "SHOW UNDO")}


def named_number(output: str) -> int:
    (number,) = re.findall(r"UNDO (\d+) reverts this until", output)
    return int(number)


@pytest.mark.parametrize("model", ["table", "tree"])
def test_undo_reverts_all_files(db: ImportDatabase, model: str) -> None:
    target = ("--database", db.name, "--table", "m") if model == "table" else ("--device", f"root.{db.name}.m")

    def rows() -> list[tuple[Any, ...]]:
        return db.select("time, kwh") if model == "table" else fetch(db.tree, f"SELECT kwh FROM root.{db.name}.m")

    earlier = numbers(db)
    for steps in range(10, 20), range(10, 30):
        assert "UNDO" not in db.run(*target, "--replace", readings("a.csv", steps, 1)).output
    files = readings("new.csv", range(5), 1), readings("user password.csv", range(29, 40), 2)
    assert "UNDO" not in db.run(*target, "--replace", "--dry-run", *files).output
    assert numbers(db) == earlier
    before = rows()
    number = named_number(db.run(*target, "--replace", *files).output)
    assert numbers(db) - earlier == {number}
    assert len(rows()) == 35
    db.tables.execute(f"UNDO {number}")
    assert rows() == before


def test_undo_reverts_line_protocol_with_a_new_table(db: ImportDatabase) -> None:
    db.load(write_lines("a.lp", f"m,site=x v=1.5 {T0}000000"))
    lines = f"fresh,site=x v=3.5 {T0}000000", f"m,site=x v=2.5,w=4.5 {T0}000000"
    db.tables.execute(f"UNDO {named_number(db.load('--replace', write_lines('b.lp', *lines)))}")
    assert db.select("v, w") == [(1.5, None)]
    assert db.select("v", "fresh") == []


def test_undo_reverts_tsfiles_that_overwrite_each_other(db: ImportDatabase) -> None:
    device = f"root.{db.name}.d"
    db.tree.execute(f"INSERT INTO {device} (time, v) VALUES (2, 0.25)")
    for version in (1, 2):
        write_tsfile(Path(f"data/1-{version}-0-0.tsfile"), [(device, "v", {1: 0.5, 2: version + 0.5})])
    number = named_number(db.run("--replace", "data").output)
    assert fetch(db.tree, f"SELECT v FROM {device}") == [(1, 0.5), (2, 2.5)]
    db.tables.execute(f"UNDO {number}")
    assert fetch(db.tree, f"SELECT v FROM {device}") == [(2, 0.25)]


@pytest.mark.parametrize("event", ["reconnect", "resume", "undo and resume"])
def test_one_record_outlasts_lost_responses(db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    db.load_table(readings("a.csv", range(20), 1))
    before, earlier = db.select("time, kwh"), numbers(db)
    command = "--replace", readings("b.csv", range(10), 2), readings("c.csv", range(10, 30), 2)
    receive, responses = ServerConnection.receive, []

    def lose_responses(connection: ServerConnection, method: str) -> Any:
        response = receive(connection, method)
        if method == "insertTablet":
            responses.append(response)
            if len(responses) == 1 if event == "reconnect" else len(responses) > 1:
                raise Disconnected("lost")
        return response

    with monkeypatch.context() as patch:
        patch.setattr(tablet_sender, "IN_FLIGHT_MAX", 1)
        patch.setattr(ServerConnection, "receive", lose_responses)
        if event == "reconnect":
            output = db.load_table(*command)
        else:
            assert "find this in SHOW UNDO" in db.load_table(*command, "--retry-seconds", 0, code=2)
    (first,) = numbers(db) - earlier
    if event == "undo and resume":
        db.tables.execute(f"UNDO {first}")
    if event != "reconnect":
        output = db.load_table(*command)
    assert (named_number(output) == first) is (event != "undo and resume")
    assert db.select("time, kwh") == [(T0 + step, step * 2 + 0.5) for step in range(30)]
    db.tables.execute(f"UNDO {named_number(output)}")
    assert db.select("time, kwh") == before
