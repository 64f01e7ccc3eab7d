"""A salvage of a damaged backup restores exactly the data that it does not report as missing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup import capture
from tests.backup.full_copies import full_copy_of
from tests.backup.scenario import REPOSITORY, WEEK_MS, Plant
from tests.support.simulated_backups import Files, files_below, run_job

Rows = dict[str, set[tuple[Any, ...]]]  # by table or tree database; each row begins with its time
Damage = Callable[[bytes], bytes | None]
DAMAGES: dict[str, Damage] = {
    "deleted": lambda _: None,
    "truncated": lambda data: data[: len(data) // 2],
    "flipped": lambda data: data[: len(data) // 2] + bytes([data[len(data) // 2] ^ 1]) + data[len(data) // 2 + 1 :],
}
QUERIES = {
    "plant.m": "SELECT time, site, v FROM plant.m",
    "other.n": "SELECT time, site, day, note FROM other.n",
    "root.t": "SELECT x, y FROM root.t.d",  # x equals the time
}
ATTRIBUTES = "SELECT DISTINCT model FROM other.n"


def all_rows(plant: Plant) -> Rows:
    return {name: set((plant.tree if name == "root.t" else plant.sql)(query)) for name, query in QUERIES.items()}


@pytest.fixture(scope="module")
def source() -> tuple[Files, Rows]:
    """The files of a repository and of a plain backup, and their rows. A later file overwrites some rows of `m`."""
    with Plant(shared_shards_min=0) as plant:  # a file for each shard, so that each loss has its own report
        plant.write(range(-1, 2))
        plant.sql("CREATE DATABASE other")
        plant.sql("CREATE TABLE other.n (site TAG, model ATTRIBUTE, day DATE, note STRING)")
        plant.sql("INSERT INTO other.n VALUES (1, 'a', 'x', '2024-02-29', 'é'), (2, 'b', 'x', NULL, NULL)")
        plant.tree("INSERT INTO root.t.d(time, x, y) VALUES (1, 1.0, NULL), (2, 2.0, 'two'), (3, 3.0, 'three')")
        plant.sql("FLUSH")
        plant.sql("INSERT INTO m VALUES (3, 's0', 7), (5, 's2', 8)")
        plant.sql("DELETE FROM m WHERE time = 8")
        plant.job("backup")
        files = dict(files_below(plant.disk(1), REPOSITORY)) | full_copy_of(plant)
        return files, all_rows(plant)


@contextmanager
def damaged(plant: Plant, files: Files, path: str, damage: Damage) -> Iterator[None]:
    if (data := damage(files[path])) is None:
        plant.disk(1).remove(path)
    else:
        plant.put_files({path: data})
    yield
    plant.put_files({path: files[path]})


def salvage(plant: Plant, rows: Rows, **location: str) -> dict[str, Any]:
    """Salvage everything into the emptied cluster, compare it with the report, and return the job."""
    for database in ("plant", "other"):
        plant.sql(f"DROP DATABASE IF EXISTS {database}")
    if plant.state().databases():
        plant.tree("DELETE DATABASE root.t")
    plant.until(lambda: not plant.state().databases(hidden=True, dropping=True))
    job = run_job(plant, "restore", salvage=True, **location)
    if job["failure"]:
        assert not plant.state().databases(hidden=True)
        return job
    missing = job["result"]["missing"]
    assert job["result"]["ok"] == job["result"]["equal"] == (not missing)
    gaps = [(item["name"], item["first_time"], item["last_time"]) for item in missing if "partial" in item]
    assert all_rows(plant) == {
        name: {row for row in original if not any(name == owner and low <= row[0] <= high for owner, low, high in gaps)}
        for name, original in rows.items()
    }
    has_schema = not any((item["name"], item["kind"]) == ("other.n", "schema") for item in missing)
    assert set(plant.sql(ATTRIBUTES)) <= {("x" if has_schema else None,)}
    return job


def texts(report: dict[str, Any]) -> list[str]:
    return [item["text"] for item in report["missing"]]


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
def test_salvage_of_each_object_of_a_repository_restores_what_it_does_not_report(
    source: tuple[Files, Rows], damage: str
) -> None:
    files, rows = source
    reported = []
    with Plant(seed=2) as plant:
        plant.put_files(files)
        for path in (path for path in files if path.startswith(REPOSITORY) and "/spares/" not in path):
            with damaged(plant, files, path, DAMAGES[damage]):
                job = salvage(plant, rows, repository=REPOSITORY)
                assert not job["failure"], path
                reported += texts(job["result"])
                if not path.endswith(("/format", "/contents")):  # no snapshot needs them
                    report = plant.job("verify")
                    assert (report["ok"], texts(report)) == (False, texts(job["result"])), path
    assert sorted(reported) == [
        "other.n: attribute values, and devices without rows",
        "other.n: rows from 1970-01-01T00:00:00.001Z to 1970-01-01T00:00:00.002Z",
        "plant.m: attribute values, and devices without rows",
        "plant.m: rows from 1969-12-25T00:00:00.000Z to 1969-12-25T00:00:00.009Z",
        "plant.m: rows from 1970-01-01T00:00:00.000Z to 1970-01-01T00:00:00.009Z",
        "plant.m: rows from 1970-01-01T00:00:00.003Z to 1970-01-01T00:00:00.005Z",
        "plant.m: rows from 1970-01-08T00:00:00.000Z to 1970-01-08T00:00:00.009Z",
        "root.t: aliases, tags, attributes, alignment and declared types of series, and series without points",
        "root.t: points from 1970-01-01T00:00:00.001Z to 1970-01-01T00:00:00.003Z",
    ]


@pytest.mark.slow
def test_salvage_of_each_file_of_a_plain_backup_restores_what_it_does_not_report(source: tuple[Files, Rows]) -> None:
    files, rows = source
    with Plant(seed=2) as plant:
        plant.put_files(files)
        for path, damage in zip((path for path in files if path.startswith("/backup/")), cycle(DAMAGES.values())):
            with damaged(plant, files, path, damage):
                job = salvage(plant, rows, directory="/backup")
            assert not job["failure"], path
            holds_data = "/units/" in path or "/schema-" in path
            assert len({item["name"] for item in job["result"]["missing"]}) == holds_data, path
        with damaged(plant, files, "/backup/backup.json", lambda data: data.replace(b"schema-", b"schema-9", 1)):
            assert "differs from its spare" in run_job(plant, "restore")["failure"]


def test_salvage_without_spares_reports_what_lost_metadata_takes_with_it(source: tuple[Files, Rows]) -> None:
    """Release 0.4.0 writes no spares."""
    files, rows = source
    spared = {path.rpartition("/")[2] for path in files if "/spares/" in path}
    outcomes = set()
    with Plant(seed=2) as plant:
        plant.put_files({path: data for path, data in files.items() if "spare" not in path})
        for path in (path for path in files if path.rpartition("/")[2] in spared and "/objects/" in path):
            with damaged(plant, files, path, DAMAGES["flipped"]):
                job = salvage(plant, rows, repository=REPOSITORY)
                outcomes.add(job["failure"].rpartition(": ")[2] or texts(job["result"])[-1])
                assert texts(plant.job("verify")) == (
                    ["all databases and tables"] if job["failure"] else texts(job["result"])
                )
            for spare in plant.files("spares"):  # the verification has renewed those of the intact objects
                plant.disk(1).remove(spare)
        first_week = "from 1970-01-01T00:00:00.000Z to 1970-01-07T23:59:59.999Z"
        assert outcomes == {
            "nothing can be restored from it, so use another one",
            "root.t: points, at any time",
            "root.t: points from 1968-10-10T00:00:00.000Z to 1969-12-31T23:59:59.999Z",  # the catalogs
            "root.t: points from 1970-01-01T00:00:00.000Z to 1971-03-24T23:59:59.999Z",
            "plant.m: rows from 1969-12-25T00:00:00.000Z to 1969-12-31T23:59:59.999Z",  # the sections
            "plant.m: rows from 1970-01-01T00:00:00.000Z to 1970-01-14T23:59:59.999Z",
            f"other.n: rows {first_week}",
            f"root.t: points {first_week}",
        }
        for name in (b"schema-", b"/manifest", b".chunk", b"units/"):  # the list of files has no checksum
            with damaged(
                plant, files, "/backup/backup.json", lambda data, old=name: data.replace(old, old[:-1] + b"_", 1)
            ):
                assert salvage(plant, rows, directory="/backup")["result"]["missing"]
        assert plant.job("verify")["ok"]
        assert plant.files("spares") == {path: data for path, data in files.items() if "/spares/" in path}


@pytest.mark.parametrize("damage", ["deleted", "flipped"])
def test_restore_names_the_missing_range_and_a_salvage_continues_it_without_erasing_views(damage: str) -> None:
    with Plant() as plant, patch.object(capture, "PIECE_BYTES", 300):
        plant.write([1], 30)
        plant.job("backup")
        files, later = plant.chunk_objects(), plant.model
        (path,) = files
        plant.write([0], 30)
        model = {key: value for key, value in plant.model.items() if key not in later}
        plant.sql("CREATE MATERIALIZED VIEW h AS SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1")
        plant.sql("REFRESH MATERIALIZED VIEW h")
        plant.job("backup")
        lost = "plant.m: rows from 1970-01-08T00:00:00.000Z to 1970-01-08T00:00:00.029Z"
        with damaged(plant, files, path, DAMAGES[damage]):
            failure = plant.failure("restore", database="plant", new_database="copy")
            assert (lost in failure, "--salvage" in failure) == (True, True)
            copied = plant.job("restore", database="plant", new_database="copy", salvage=True)
            assert (texts(copied), copied["stopped_views"]) == ([lost], ["copy.h"])
            plant.simulation.run_until(5_000)
            assert (plant.rows("copy.m"), plant.sql("SELECT sum(n) FROM copy.h")) == (model, [(60,)])
            assert plant.job("restore", database="plant", table="h", new_database="view", salvage=True)["ok"]
            for database in ("plant", "copy", "view"):
                plant.sql(f"DROP DATABASE {database}")
            plant.until(lambda: not plant.state().databases(hidden=True, dropping=True))
            assert plant.job("restore", salvage=True)["stopped_views"] == ["plant.h"]
            plant.simulation.run_until(5_000)
            assert (plant.rows(), plant.sql("SELECT sum(n) FROM h")) == (model, [(60,)])


@pytest.mark.parametrize("selection", [{}, {"database": "plant"}], ids=["cluster", "database"])
def test_view_that_has_lost_frozen_rows_in_a_salvage_is_incomplete(selection: dict[str, str]) -> None:
    with Plant() as plant:
        plant.write(range(3))
        plant.job("backup")
        source_files = plant.chunk_objects()
        plant.sql("CREATE MATERIALIZED VIEW h AS SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1")
        plant.sql(f"ALTER MATERIALIZED VIEW h FREEZE BEFORE {WEEK_MS}")
        plant.job("backup")
        plant.put_files(dict.fromkeys(plant.chunk_objects().keys() - source_files.keys(), b""))
        plant.sql("DROP DATABASE plant")
        plant.until(lambda: not plant.state().databases(hidden=True, dropping=True))
        result = plant.job("restore", salvage=True, **selection)
        assert texts(result) == ["plant.h: rows from 1970-01-01T00:00:00.000Z to 1970-01-15T00:00:00.000Z"]
        assert result["stopped_views"] == []
        assert "INCOMPLETE" in plant.sql.response("REFRESH MATERIALIZED VIEW h")
        assert plant.sql("SELECT sum(n) FROM h") == [(20,)]
        assert "INCOMPLETE" not in plant.sql.response("REFRESH MATERIALIZED VIEW h WHERE time >= 0")
        assert plant.sql("SELECT sum(n) FROM h") == [(30,)]


def test_missing_ranges_are_combined_unless_intact_rows_lie_between_them() -> None:
    with Plant() as plant:
        plant.write([2])
        plant.job("backup")
        intact = plant.chunk_objects()
        plant.write([0, 1, 3, 4, 9])
        plant.job("backup")
        plant.put_files(dict.fromkeys(plant.chunk_objects().keys() - intact.keys(), b""))
        missing = plant.job("verify")["missing"]
        weeks = [(item["first_time"] // WEEK_MS, item["last_time"] // WEEK_MS) for item in missing]
        assert weeks == [(0, 1), (3, 4), (9, 9)]


@pytest.mark.slow
def test_salvage_keeps_the_other_shards_of_a_time_partition() -> None:
    with Plant(2, shard_min_devices=1) as plant:
        plant.write(range(20))  # sparse shards share files
        plant.sql("FLUSH")
        plant.job("backup")
        files, lost = plant.chunk_objects(), []
        for number, path in enumerate(files):
            with damaged(plant, files, path, DAMAGES["flipped"]):
                missing = plant.job("restore", database="plant", new_database=f"c{number}", salvage=True)["missing"]
            restored = plant.rows(f"c{number}.m")
            assert restored.items() < plant.model.items()
            assert all(item["partial"] and "rows of some devices" in item["text"] for item in missing)
            absent = plant.model.keys() - restored.keys()
            assert all(any(item["first_time"] <= time <= item["last_time"] for item in missing) for time, _ in absent)
            lost += absent
        assert sorted(lost) == sorted(plant.model)
        assert len(files) < 20
