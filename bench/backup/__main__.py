"""Checks backup repositories in a directory and in S3 with the meter history on four nodes.

Parts:
  snapshots  two snapshots, a day and a restart apart; kill -9 in a backup and a prune; a flipped bit; a missing object
  restores   both snapshots from both repositories, after kill -9 and under writes; includes `snapshots`
  cost       the CPU time and memory of a restore, compared with --previous

Restored rows are compared with the generator's. The last line is JSON. Exits with 1 if a check fails or, with a year of
data, a target is missed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from bench.backup.jobs import kill_during, run, send
from bench.backup.repositories import BucketFiles, DirectoryFiles, RepositoryFiles
from bench.harness.launcher import FAILURES, Server, export, this_server
from bench.harness.processes import Processes
from bench.harness.report import finish_run, print_row
from bench.harness.s3 import s3_server
from bench.harness.thrift import Session
from bench.history.clients import TabletClient
from bench.history.meters import FIELDS, TICKS_PER_WEEK, Meters
from bench.history.run import load

PARTS = ("snapshots", "restores", "cost")
NODES, WEEKS, PREVIOUS_RELEASE = 4, 52, "742e3cc2"
ADDED_SHARE_MAX, CPU_RATIO_MAX, MEMORY_GROWTH_MAX = 0.05, 0.6, 1.25


def totals_of(rows: pa.Table) -> np.ndarray:
    """Return each meter's number of rows and the sums of its fields."""
    meters = rows["meter"].combine_chunks().indices.to_numpy()
    return np.array([np.bincount(meters), *(np.bincount(meters, rows[name].to_numpy()) for name in FIELDS)])


def query(server: Server, sql: str) -> list[Any]:
    with closing(TabletClient(server, "grid")) as client:
        return client.columns(client.query(sql))


class BackupBenchmark:
    def __init__(self, options: argparse.Namespace, root: Path) -> None:
        self.options, self.root = options, root
        self.figures: dict[str, Any] = {}
        self.problems: list[str] = []
        self.data = Meters(options.meters, options.weeks, options.seed)
        weeks = (chunk["meters"] for chunk in Meters(options.meters, options.weeks + 1, options.seed).chunks())
        history = sum(totals_of(next(weeks)) for _ in range(options.weeks))
        self.day = next(weeks).slice(0, options.meters * TICKS_PER_WEEK // 7)
        self.expected = [history, history + totals_of(self.day)]  # by snapshot

    def check(self, label: str, passed: bool) -> None:
        print_row(label, "ok" if passed else "FAILED")
        self.problems += [label] * (not passed)

    def report(self, label: str, value: float, limit: float = np.inf) -> None:
        self.figures[label] = round(value, 4)
        missed = value > limit and self.options.weeks >= WEEKS
        print_row(label, value, missed=missed)
        self.problems += [label] * missed

    def check_rows(self, label: str, server: Server, snapshot: int, database: str = "grid") -> None:
        sums = ", ".join(f"sum({name})" for name in FIELDS)
        meters, *columns = query(server, f"SELECT meter, count(*), {sums} FROM {database}.meters GROUP BY meter")
        actual, expected = np.array(columns)[:, np.argsort([int(name[1:]) for name in meters])], self.expected[snapshot]
        self.check(label, actual.shape == expected.shape and np.allclose(actual, expected, rtol=1e-12, atol=0))

    def cluster(self, directory: Path | None = None, checkout: Path | None = None) -> AbstractContextManager[Server]:
        return this_server(NODES, directory, checkout, replication=self.options.replication)

    def loaded(self, suffix: str = "", checkout: Path | None = None) -> Path:
        """Return the directory of a cluster with the history. `bench.history --data` uses the same names."""
        suffix += f"-replication{self.options.replication}" * (self.options.replication > 1)
        directory = (self.options.data or self.root) / f"{self.data}-table-nodes{NODES}{suffix}"
        if not (directory / "loaded.json").exists():
            shutil.rmtree(directory, ignore_errors=True)
            with self.cluster(directory, checkout) as server:
                points = load(self.data, [TabletClient(server, "grid")])
                if checkout:
                    run(server.processes, "backup", directory=str(directory.resolve() / "backup"))
            (directory / "loaded.json").write_text(json.dumps({"points": points}))
        return directory.resolve()

    def run(self, directory: DirectoryFiles, bucket: BucketFiles) -> None:
        parts, source = self.options.parts, shutil.copytree(self.loaded(), self.root / "source")
        with self.cluster(source) as server:
            first = [self.first_snapshot(server.processes, files) for files in (directory, bucket)]
            TabletClient(server, "grid").write({"meters": self.day})
        if "snapshots" in parts or "restores" in parts:
            with self.cluster(source) as server:
                for files in (directory, bucket):
                    self.second_snapshot(server.processes, files)
                if "restores" in parts:
                    content = send(server.processes, "content")
                    self.restore_dropped_table(server, directory)
                    selection = {"snapshot": first[1], "database": "grid", "new_database": "earlier"}
                    run(server.processes, "restore", repository=bucket.location, **selection)
                    self.check_rows("S3: first snapshot, with --as", server, 0, "earlier")
                self.check("no errors in the logs", not server.processes.complaints())
        if "restores" in parts:
            with self.cluster() as server:
                self.resumed_restore(server, bucket)
                self.check("S3: digest of all points", send(server.processes, "content") == content)
        if "restores" in parts or "cost" in parts:
            self.restore_cost(directory, first[0])

    def first_snapshot(self, cluster: Processes, files: RepositoryFiles) -> str:
        """Take a snapshot, after a killed backup and a killed prune of its leftovers."""
        for command, phase in (("backup", "copying"), ("prune", "deleting")):
            is_killed = kill_during(cluster, phase, command, repository=files.location)
            self.report(f"{files.name}: {command} ended before kill -9", int(not is_killed), 0)
        result = run(cluster, "backup", repository=files.location)
        kill_during(cluster, "deleting", "prune", repository=files.location, keep_last=1)
        run(cluster, "prune", repository=files.location, keep_last=1)
        self.report(
            f"{files.name}: first snapshot, MB", sum(files.sizes().values()) / 1e6, 1.001 * result["bytes"] / 1e6
        )
        self.report(f"{files.name}: first snapshot, CPU s", result["cpu_s"])
        return result["snapshot"]

    def second_snapshot(self, cluster: Processes, files: RepositoryFiles) -> None:
        sizes = files.sizes()
        kill_during(cluster, "copying", "backup", repository=files.location)
        if self.options.replication >= 3:  # another replica, with other files, takes over
            cluster.kill(NODES)
        self.check(
            f"{files.name}: second snapshot",
            not cluster.nodetool("backup", "--repository", files.location, timeout_s=600).returncode,
        )
        if cluster.pid(NODES) is None:
            cluster.launch(NODES)
            cluster.wait()
        self.report(
            f"{files.name}: second / first snapshot",
            sum(files.sizes().values()) / sum(sizes.values()) - 1,
            ADDED_SHARE_MAX,
        )
        flipped, missing = sorted(sizes, key=sizes.__getitem__)[-2:]
        originals = {key: files.take(key) for key in (flipped, missing)}
        files.put(flipped, originals[flipped][:-1] + bytes([originals[flipped][-1] ^ 1]))
        problems = " ".join(run(cluster, "verify", repository=files.location)["problems"])
        self.check(f"{files.name}: verify finds a flipped bit", f"{Path(flipped).name} is corrupt" in problems)
        self.check(f"{files.name}: verify finds a missing object", f"{Path(missing).name} is missing" in problems)
        for key, data in originals.items():
            files.put(key, data)
        self.check(f"{files.name}: verify passes otherwise", run(cluster, "verify", repository=files.location)["ok"])

    def resumed_restore(self, server: Server, files: RepositoryFiles) -> None:
        if is_killed := kill_during(server.processes, "restoring", "restore", repository=files.location):
            result = run(server.processes, "restore", repository=files.location)
            self.report(
                f"{files.name}: share written after kill -9", 1 - result["resumed_points"] / result["points"], 0.9
            )
        self.report(f"{files.name}: restore ended before kill -9", int(not is_killed), 0)
        self.check_rows(f"{files.name}: second snapshot, new cluster", server, 1)

    def restore_dropped_table(self, server: Server, files: RepositoryFiles) -> None:
        stop, latencies = threading.Event(), []

        def write() -> None:
            while not stop.wait(0.1):
                began = time.monotonic()
                session.execute(f"INSERT INTO grid.live VALUES ({len(latencies)}, 1)")
                latencies.append(time.monotonic() - began)

        with closing(Session(server.ports[1], 300)) as session, ThreadPoolExecutor(1) as pool:
            for sql in ("SET SQL_DIALECT = TABLE", "CREATE TABLE grid.live (v INT32)", "DROP TABLE grid.meters"):
                session.execute(sql)
            arguments = {"repository": files.location, "database": "grid", "table": "meters"}
            self.check(
                "kill -9 in the restore of a table", kill_during(server.processes, "restoring", "restore", **arguments)
            )
            writer = pool.submit(write)
            try:
                run(server.processes, "restore", **arguments)
            finally:
                stop.set()
            writer.result()
        self.check_rows(f"{files.name}: second snapshot, dropped table", server, 1)
        self.check("concurrent writes are stored", query(server, "SELECT count(*) FROM live") == [(len(latencies),)])
        self.report("concurrent writes, p99 ms", 1_000 * float(np.percentile(latencies, 99)))

    def restore_cost(self, files: RepositoryFiles, snapshot: str) -> None:
        with self.cluster() as server:
            result = run(server.processes, "restore", repository=files.location, snapshot=snapshot)
            self.check_rows(f"{files.name}: first snapshot, new cluster", server, 0)
        self.report("restore, CPU s", result["cpu_s"])
        self.report("restore, peak MB", result["peak_mb"])
        self.report(
            "restore, peak at the end / at half time", result["peak_mb"] / result["halfway_mb"], MEMORY_GROWTH_MAX
        )
        if "cost" in self.options.parts:
            checkout = self.options.previous or export(PREVIOUS_RELEASE, str(self.root))
            backup = self.loaded("-previous", checkout) / "backup"  # that release cannot read this one's files
            with self.cluster(checkout=checkout) as server:
                previous = run(server.processes, "restore", directory=str(backup))
            self.report("previous release, CPU s", previous["cpu_s"])
            self.report("previous release, peak MB", previous["peak_mb"])
            self.report("restore CPU / previous release", result["cpu_s"] / previous["cpu_s"], CPU_RATIO_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    for name, default in {"meters": 1_000, "weeks": WEEKS, "seed": 1, "replication": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--data", type=Path, metavar="DIR", help="keep loaded clusters here, and reuse copies of them")
    parser.add_argument("--previous", type=Path, metavar="DIR", help=f"a source tree; default: {PREVIOUS_RELEASE}")
    options, began = parser.parse_args(), time.monotonic()
    root = Path(tempfile.mkdtemp(prefix="iotdb-backup-"))
    benchmark = BackupBenchmark(options, root)
    try:
        with s3_server(root / "s3") as client:
            benchmark.run(DirectoryFiles(root / "repository"), BucketFiles(client))
    except FAILURES as error:
        benchmark.check(repr(error), False)
    figures = {"ok": not benchmark.problems, "problems": benchmark.problems, **benchmark.figures}
    return finish_run("bench-backup", root, figures, seed=options.seed, began=began, keep=False)


if __name__ == "__main__":
    sys.exit(main())
