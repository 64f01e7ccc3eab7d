"""An operator's mistakes and interruptions get a message that says what to do."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from iotdb_cluster.backup.restore.data import DataRestore
from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.cli.nodetool import backup
from iotdb_cluster.common.limits import PATH_CHARS_MAX, PATH_NODES_MAX
from tests.backup.full_copies import full_copy_of
from tests.backup.scenario import REPOSITORY, Fleet, Plant
from tests.support.simulated_backups import files_below, run_job


def run_command(name: str, *responses: dict[str, Any] | BaseException) -> Result:
    with patch.object(admin_client, "send_admin_request", side_effect=responses):
        return CliRunner().invoke(getattr(backup, name), obj=admin_client.NodetoolClient("node", 1))


def cancel_restore(plant: Plant, **arguments: Any) -> None:
    with plant.stalled((DataRestore, "restore"), "restore", **arguments):
        plant.send_command(1, "cancel-job")


@pytest.mark.parametrize(
    ("longest", "excess", "reason"),
    [
        ("root.".ljust(PATH_CHARS_MAX - len(".line.d.volts"), "b"), "b", f"{PATH_CHARS_MAX + 1} characters"),
        ("root" + ".b" * (PATH_NODES_MAX - 4), ".b", f"{PATH_NODES_MAX + 1} nodes"),
    ],
    ids=["characters", "nodes"],
)
def test_a_new_path_must_leave_room_for_the_longest_series(longest: str, excess: str, reason: str) -> None:
    with Plant() as plant:
        plant.tree("INSERT INTO root.a.line.d(time, volts, x) VALUES (1, 1.5, 2)")
        plant.tree("INSERT INTO root.a.z(time, x) VALUES (1, 3)")
        plant.job("backup")
        failure = plant.failure("restore", database="root.a", new_database=longest + excess)
        assert reason in failure
        assert "give --as a shorter path" in failure
        assert reason.split()[1] in plant.failure("restore", database="root.a", new_database=longest + excess * 20)
        assert not plant.state().partial_restores.pending
        plant.until(lambda: not any(item.dropping for item in plant.state().databases(hidden=True, dropping=True)))
        plant.job("restore", database="root.a", new_database=longest)
        assert plant.tree("SELECT volts FROM root.**") == [(1.5, 1.5)]


def test_a_forgotten_restore_does_not_silently_select_an_old_snapshot() -> None:
    with Plant() as plant:
        plant.tree("INSERT INTO root.a.d(time, x) VALUES (1, 1)")
        old = plant.job("backup")["snapshot"]
        cancel_restore(plant, database="root.a", new_database="root.b")
        cancel_restore(plant, database="plant", new_database="monday")
        plant.tree("INSERT INTO root.a.d(time, x) VALUES (2, 2)")
        new = plant.job("backup")["snapshot"]
        assert plant.job("restore", database="root.a", new_database="root.c")["warnings"] == []
        assert plant.tree("SELECT x FROM root.c.d") == [(1,), (2,)]
        for database, target in (("root.a", "root.b"), ("plant", "friday")):
            result = plant.job("restore", database=database, new_database=target)
            assert result["snapshot"] == old
            assert f"the newest is {new}" in result["warnings"][0]
        assert plant.job("restore", database="plant", new_database="chosen", snapshot=old)["warnings"] == []


def test_a_full_restore_names_the_invisible_restore_that_prevents_it() -> None:
    with Plant() as plant:
        plant.job("backup")
        plant.sql("DROP DATABASE plant")
        cancel_restore(plant, database="plant", table="m")
        assert "the restore of plant.m is incomplete" in plant.failure("restore")


def test_wrong_names_and_locations_get_the_right_options() -> None:
    with Plant() as plant:
        plant.job("backup")
        assert "use --database plant --table m" in plant.failure("restore", database="plant.m")
        assert "use --database plant --table m" in plant.failure("restore", database="plant", table="Plant.M")
        plant.put_files(full_copy_of(plant))
        assert "without --repository" in run_job(plant, "restore", repository="/backup")["failure"]
        assert "is not a directory: give" in run_job(plant, "restore", repository=f"{REPOSITORY}/format")["failure"]


def test_an_incomplete_copy_is_reported_with_a_file_of_the_selected_table() -> None:
    with Fleet() as plant:
        plant.write([0])
        plant.sql("CREATE TABLE n (site TAG, v DOUBLE)")
        plant.sql("INSERT INTO n VALUES (1, 'a', 1)")
        plant.put_files(full_copy_of(plant))
        for path in dict(files_below(plant.disk(1), "/backup")):
            if "manifest" in path:
                plant.disk(1).remove(path)
        for table in plant.state().tables.all_tables():
            job = run_job(plant, "restore", directory="/backup", database="plant", table=table.name, new_database="c")
            assert f"/units/{plant.state().table_storage(table.storage_path).id}." in job["failure"]


def test_a_command_that_stops_following_its_job_says_what_became_of_it() -> None:
    with Plant() as plant:
        running = plant.send_command(1, "backup", repository=REPOSITORY)
    assert "the backup continues on the node" in run_command("job", running, KeyboardInterrupt()).output
    lost = run_command("job", running, admin_client.AdminUnreachable("refused"))
    assert lost.exit_code == 1
    assert "start it and run the backup again" in lost.output


def test_content_names_tables_unless_the_node_is_older() -> None:
    with Plant() as plant:
        plant.write([0])
        response = plant.send_command(1, "content")
    assert run_command("content", response).output.split()[1:] == ["root.$1", "plant.m"]
    del response["table_names"]
    assert run_command("content", response).output.endswith("  root.$1\n")
