"""`iotdb import` by a user who may write only some devices of a file."""

from pathlib import Path
from unittest.mock import patch

import pytest

from iotdb_cluster.cli.import_export.import_session import ImportSession
from tests.support.commands import run_iotdb
from tests.support.postgres_port import postgres_node


@pytest.mark.slow
def test_import_reports_exactly_the_rows_outside_the_grant(tmp_path: Path) -> None:
    sites = ["south", "north", "", "east", "north", "south"] * 200  # the first and the last row fail alike
    lines = [f"{1_700_000_000_000 + row},{site},u{row % 4},{row}" for row, site in enumerate(sites)]
    (file := tmp_path / "rooms.csv").write_text("\n".join(["time,site,unit,v", *lines]))
    with postgres_node(tmp_path / "node") as node:
        node.execute(
            "CREATE TABLE rooms (site TAG, unit TAG, v DOUBLE)",
            "CREATE USER acme 'secret'",
            "GRANT INSERT ON rooms WHERE site = 'north' TO USER acme",
        )
        login = ("-p", node.cluster.ports[0], "-u", "acme", "-pw", "secret")
        with patch.object(ImportSession, "write", autospec=True, side_effect=ImportSession.write) as write:
            run = run_iotdb("import", *login, "--database", "plant", "--table", "rooms", "--replace", file)
        with node.connect() as connection:
            stored = connection.execute("SELECT v FROM rooms ORDER BY v").fetchall()
    assert run.returncode == 1
    assert "400 stored + 0 empty + 800 rejected" in run.stdout, run.stdout + run.stderr
    assert stored == [(row,) for row, site in enumerate(sites) if site == "north"]
    assert Path(f"{file}.failed").read_text().splitlines()[1:] == [line for line in lines if "north" not in line]
    assert write.call_count < 30  # for 12 devices
