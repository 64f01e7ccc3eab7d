"""Backups of real clusters restore the same content into clusters of other sizes."""

from __future__ import annotations

import json
import re
import tarfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import run_nodetool
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

WEEK_MS = 604_800_000
QUERIES = (
    "SELECT * FROM root.plant.line1",
    "SELECT * FROM root.plant.line2.press",
    "SELECT count(*), max_value(*) FROM root.plant GROUP BY LEVEL = 1",
    "SELECT LAST * FROM root.plant.line1",
    "SHOW TIMESERIES root.plant",
    "SHOW TIMESERIES root.fleet WHERE unit = km",
    "SHOW STORAGE GROUP",
    "SHOW ALL TTL",
    "COUNT TIMESERIES root",
    "LIST USER",
    "LIST PRIVILEGES USER reader",
    "LIST ALL ROLE OF USER reader",
)


def fill(peer: TranscriptSession) -> None:
    for sql in (
        "SET STORAGE GROUP TO root.plant",
        "SET STORAGE GROUP TO root.fleet",
        "SET STORAGE GROUP TO root.empty",
        "CREATE TIMESERIES root.fleet.v1.distance(mileage) WITH DATATYPE=DOUBLE, ENCODING=GORILLA, COMPRESSOR=LZ4"
        " TAGS(unit=km) ATTRIBUTES(source=odometer)",
        "CREATE TIMESERIES root.plant.line1.counter WITH DATATYPE=INT64, ENCODING=RLE",
        "CREATE TIMESERIES root.plant.line1.on WITH DATATYPE=BOOLEAN, ENCODING=PLAIN",
        "CREATE TIMESERIES root.plant.line1.gone WITH DATATYPE=INT32, ENCODING=PLAIN",
        "CREATE TIMESERIES root.plant.line2.press.note WITH DATATYPE=TEXT, ENCODING=PLAIN",
        "CREATE USER reader 'secret'",
        "CREATE ROLE watcher",
        "GRANT ROLE watcher PRIVILEGES 'READ_TIMESERIES' ON root.plant",
        "GRANT watcher TO reader",
        "GRANT USER reader PRIVILEGES 'INSERT_TIMESERIES' ON root.fleet",
    ):
        assert peer.run_sql(sql) == ["ok"], sql
    for step in range(60):
        time = step * WEEK_MS // 10
        for sql in (
            f"INSERT INTO root.plant.line1(timestamp, counter, on, gone) VALUES ({time}, {step}, {step % 2 == 0}, 1)",
            f"INSERT INTO root.plant.line2.press(timestamp, note, level) VALUES ({time}, 'text {step}', {step / 4})",
            f"INSERT INTO root.fleet.v1(timestamp, distance) VALUES ({time}, {step * 1.25})",
        ):
            assert peer.run_sql(sql) == ["ok"], sql
        if step == 30:
            assert peer.run_sql("FLUSH") == ["ok"]
    assert peer.run_sql("DELETE FROM root.plant.line1.counter WHERE time < 604800000") == ["ok"]
    assert peer.run_sql("DELETE TIMESERIES root.plant.line1.gone") == ["ok"]
    assert peer.run_sql("SET TTL TO root.fleet 3000000000000") == ["ok"]


def query_results(cluster: Processes) -> list[list[str]]:
    peer = TranscriptSession("127.0.0.1", cluster.ports[-1], {})
    results = [peer.run_sql(sql) for sql in QUERIES]
    peer.close()
    return results


def tool(cluster: Processes, *words: str, node: int = 1) -> dict[str, Any]:
    done = run_nodetool(cluster, "--json", *words, node=node)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


def refusal(cluster: Processes, *words: str) -> str:
    done = run_nodetool(cluster, *words)
    assert done.returncode in (2, 3), (done.returncode, done.stdout)
    return str(done.stderr)


def test_a_backup_is_restored_into_clusters_of_other_sizes(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    directory = tmp_path / "backup"
    with new_cluster(nodes=3, replication=2) as cluster:
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        fill(peer)
        peer.close()
        before, content = query_results(cluster), tool(cluster, "content", node=2)
        assert set(content["storage_groups"]) == {"root.empty", "root.fleet", "root.plant"}
        backup = tool(cluster, "backup", str(directory), node=3)
        assert backup["groups"] == 3
        assert backup["bytes"] > 0
        assert "is not empty" in refusal(cluster, "backup", str(directory))
        assert "absolute path" in refusal(cluster, "backup", "backup")
        assert "restore into a new cluster" in refusal(cluster, "restore", str(directory))
    for nodes in (1, 2):
        with new_cluster(nodes=nodes, replication=1) as other:
            done = tool(other, "restore", str(directory))
            assert (done["storage_groups"], done["equal"], done["left_out"]) == (3, True, [])
            assert done["points"] > 200
            if nodes == 1:  # once more, as after an attempt that failed: users and roles are there already
                again = TranscriptSession("127.0.0.1", other.ports[0], {})
                assert again.run_sql("DELETE STORAGE GROUP root.*") == ["ok"]
                again.close()
                assert tool(other, "restore", str(directory), "--ignore-undo")["equal"]
            assert tool(other, "content") == content
            assert query_results(other) == before


def test_restore_rejects_missing_incomplete_and_corrupt_backups(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    directory = tmp_path / "backup"
    with new_cluster(nodes=1) as cluster:
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        fill(peer)
        peer.close()
        tool(cluster, "backup", str(directory))
    with new_cluster(nodes=1) as other:
        assert "is not a backup" in refusal(other, "restore", str(tmp_path / "nothing"))
        assert tool(other, "verify", "--repository", str(directory))["ok"]
        for path in [*directory.glob("snapshots/*"), *directory.glob("spares/*"), directory / "contents"]:
            path.unlink()
        assert "has no snapshots" in refusal(other, "restore", str(directory))

        with tarfile.open(Path(__file__).parents[1] / "released/790dd7ff/backup.tar.xz") as sample:
            sample.extractall(tmp_path / "released", filter="data")
        directory = next((tmp_path / "released").rglob("backup.json")).parent
        corrupt = next(path for path in sorted(directory.rglob("*.chunk")))
        data = bytearray(corrupt.read_bytes())
        data[len(data) // 2] ^= 4
        corrupt.write_bytes(bytes(data))
        assert f"{corrupt.name} does not match its checksum" in refusal(other, "restore", str(directory))
        whole = (directory / "backup.json").read_bytes()
        for text in (whole[: len(whole) // 2], b"[]", b'{"version": 1}', b'{"version": 7}'):
            (directory / "backup.json").write_bytes(text)
            assert re.search(
                "the backup (in .* cannot be read|has version 7)", refusal(other, "restore", str(directory))
            )
        (directory / "backup.json").unlink()
        assert "an incomplete one" in refusal(other, "restore", str(directory))
        assert "has no backup.json" in refusal(other, "restore", str(directory))


def test_a_backup_under_load_holds_all_that_was_acknowledged_before_it_began(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    directory = tmp_path / "backup"
    acknowledged: list[int] = []
    stop = threading.Event()

    def write(port: int) -> None:
        peer = TranscriptSession("127.0.0.1", port, {})
        while not stop.is_set():
            number = len(acknowledged)
            if peer.run_sql(f"INSERT INTO root.load{number % 5}.d(timestamp, s) VALUES ({number}, {number})") == ["ok"]:
                acknowledged.append(number)
        peer.close()

    with new_cluster(nodes=3, replication=3) as cluster:
        writer = threading.Thread(target=write, args=(cluster.ports[0],))
        writer.start()
        try:
            while len(acknowledged) < 200:
                writer.join(0.01)
                assert writer.is_alive()
            sure = len(acknowledged)
            tool(cluster, "backup", str(directory), node=2)
        finally:
            stop.set()
            writer.join()
    with new_cluster(nodes=1) as other:
        tool(other, "restore", str(directory))
        peer = TranscriptSession("127.0.0.1", other.ports[0], {})
        rows = [int(peer.run_sql(f"SELECT count(s) FROM root.load{group}.d")[1]) for group in range(5)]
        peer.close()
        assert sure <= sum(rows) <= len(acknowledged)
