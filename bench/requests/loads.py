"""The CPU time of import, COPY and INSERT ... SELECT beside the previous release, and the memory of a long COPY."""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psycopg
import pyarrow as pa
from pyarrow import csv

from bench.harness.launcher import export, this_server
from bench.harness.measuring import Figures, WrongResult, settle
from bench.harness.peers import free_port
from bench.harness.processes import ROOT
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import Session

PREVIOUS_RELEASE = "790dd7ff"
RATIO_MAX = 1.2
NODE_MEMORY_MIB = 1_024
START_MS = 1_767_225_600_000  # 2026-01-01
DEVICES = 100
PIECE_ROWS = 200_000
FINE_COPY = "COPY of finer times"
COLUMNS = "(site TAG, meter TAG, power DOUBLE, pulses INT64)"


def csv_rows(first: int, count: int, site: str = "north") -> bytes:
    """Return rows of devices that send a reading each second. Row n has n pulses, and is earlier for a negative n."""
    numbers = np.arange(first, first + count)
    columns = {
        "time": pa.array(START_MS + numbers // DEVICES * 1_000, pa.timestamp("ms", "UTC")),
        "site": pa.repeat(site, count),
        "meter": pa.array([f"m{device}" for device in range(DEVICES)]).take(numbers % DEVICES),
        "power": numbers * 7_919 % 10_007 / 8,
        "pulses": numbers,
    }
    sink = pa.BufferOutputStream()
    csv.write_csv(pa.table(columns), sink, csv.WriteOptions(include_header=False, quoting_style="none"))
    return bytes(sink.getvalue())


def csv_pieces(count: int) -> Iterator[bytes]:
    return (csv_rows(first, min(PIECE_ROWS, count - first)) for first in range(0, count, PIECE_ROWS))


def with_finer_times(pieces: list[bytes]) -> list[bytes]:
    """Add digits that a cluster with millisecond precision truncates."""
    return [piece.replace(b".000Z,", b".000250Z,") for piece in pieces]


class Node:
    """A node of one source tree, with a table session and a PostgreSQL session."""

    def __init__(self, checkout: Path, pid: int, port: int, session: Session, postgres: psycopg.Connection) -> None:
        self._checkout = checkout
        self._port = port
        self._postgres = postgres
        self.pid = pid
        self.execute = session.execute

    def import_file(self, table: str, path: Path) -> None:
        command = [sys.executable, "-m", "iotdb_cluster", "import", str(path), "--table", table, "--database", "plant"]
        environment = os.environ | {"PYTHONPATH": str(self._checkout)}
        run = subprocess.run(
            [*command, "-p", str(self._port)], cwd=self._checkout, env=environment, capture_output=True, check=False
        )
        if run.returncode:
            raise WrongResult(f"the import has failed: {(run.stdout + run.stderr).decode()}")

    def copy(self, table: str, pieces: Iterator[bytes]) -> None:
        with self._postgres.cursor().copy(f"COPY {table} FROM STDIN (FORMAT csv)") as stream:
            for piece in pieces:
                stream.write(piece)

    def check_rows(self, table: str, count: int) -> None:
        query = f"SELECT count(*), sum(pulses) FROM {table} WHERE site = 'north' AND time >= '2026-01-01Z'"
        if (found := self._postgres.execute(query).fetchone()) != (count, count * (count - 1) // 2):
            raise WrongResult(f"{table} should have {count} new rows, but their count and sum are {found}")


@contextmanager
def started(checkout: Path | None, **keys: Any) -> Iterator[Node]:
    port = free_port()
    with (
        this_server(checkout=checkout, enable_postgres_port="true", postgres_port=port, **keys) as server,
        closing(Session(server.ports[0], timeout_s=600)) as session,
    ):
        for statement in "SET SQL_DIALECT = TABLE", "CREATE DATABASE plant", "USE plant":
            session.execute(statement)
        with psycopg.connect(f"postgresql://root:root@127.0.0.1:{port}/plant", autocommit=True) as postgres:
            yield Node(checkout or ROOT, server.pids[0], server.ports[0], session, postgres)


def _total_cpu_ms(node: Node) -> float:
    """Return the CPU time of a node, and of the commands that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return cpu_ms(node.pid) + 1_000 * (children.ru_utime + children.ru_stime)


def _measure(node: Node, load: Callable[[Node, str], object], table: str, rows: int, earlier: list[bytes]) -> float:
    """Return the CPU time of one load into a new table that has the `earlier` rows, up to the end of a flush."""
    node.execute(f"CREATE TABLE {table} {COLUMNS}")
    if earlier:
        node.copy(table, iter(earlier))
        node.execute("FLUSH")
    before = _total_cpu_ms(node)
    load(node, table)
    node.execute("FLUSH")
    spent = _total_cpu_ms(node) - before
    node.check_rows(table, rows)
    return spent


def compare_cost(rows: int, rounds: int, ratio_max: float, prefix: str) -> Figures:
    """Load the same rows into a node of each release in alternating order, and compare the medians."""
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="iotdb-bench-"))
        nodes = [stack.enter_context(started(tree)) for tree in (export(PREVIOUS_RELEASE, scratch), None)]
        pieces = list(csv_pieces(rows))
        fine_pieces = with_finer_times(pieces)
        path = Path(scratch, "rows.csv")
        path.write_bytes(b"".join([b"time,site,meter,power,pulses\n", *pieces]))
        loads: dict[str, Callable[[Node, str], object]] = {
            "import": lambda node, table: node.import_file(table, path),
            "COPY": lambda node, table: node.copy(table, iter(pieces)),
            "INSERT ... SELECT": lambda node, table: node.execute(f"INSERT INTO {table} SELECT * FROM source"),
        }
        # The same devices before the new rows, and other devices at the same times.
        targets = {"empty": [], "used": [csv_rows(-(rows // 10), rows // 10), csv_rows(0, rows // 10, "south")]}
        for node in nodes:
            _measure(node, loads["COPY"], "source", rows, [])
            for number, load in enumerate(loads.values()):  # the first run of each loads libraries
                _measure(node, load, f"warm_{number}", rows, [])
        print_heading(f"CPU ms for {rows:,} rows", "previous", "this", "ratio")
        ratios = {}
        cases = [(name, load, *target) for name, load in loads.items() for target in targets.items()]
        cases.append(
            (
                FINE_COPY,
                lambda node, table: node.copy(table, iter(fine_pieces)),
                "used",
                with_finer_times(targets["used"]),
            )
        )
        for name, load, target, earlier in (case for case in cases if case[0].startswith(prefix)):
            settle([node.pid for node in nodes], 1)
            spent: dict[Node, list[float]] = {node: [] for node in nodes}
            for number in range(rounds):
                for node in nodes[:: 1 if number % 2 else -1]:
                    spent[node].append(_measure(node, load, f"t{len(ratios)}_{number}", rows, earlier))
            previous, current = map(median, spent.values())
            ratio = ratios[f"{name}, {target} table"] = round(current / previous, 3)
            print_row(f"{name}, {target} table", previous, current, ratio, missed=ratio > ratio_max)
    return {"ok": max(ratios.values()) <= ratio_max, "ratios": ratios}


def measure_memory(rows: int) -> Figures:
    """Run one COPY on a node of 1 GiB, and report its peak memory."""
    with started(None, node_memory_mb=NODE_MEMORY_MIB) as node:
        node.execute(f"CREATE TABLE meters {COLUMNS}")
        began = time.monotonic()
        node.copy("meters", csv_pieces(rows))
        seconds = time.monotonic() - began
        peak_mib = memory_mb(node.pid, peak=True) * 1e6 / 2**20
        node.check_rows("meters", rows)
    print_heading("One COPY", "seconds", "peak MiB")
    print_row(f"{rows:,} rows", seconds, peak_mib, missed=peak_mib > NODE_MEMORY_MIB)
    return {"ok": peak_mib <= NODE_MEMORY_MIB, "peak_mib": round(peak_mib)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=("cost", "memory"), default=["cost", "memory"])
    parser.add_argument("--rows", type=int, default=1_000_000, help="of each load of the part cost")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=("import", "COPY", "INSERT"), default="", help="measure one kind of load")
    parser.add_argument("--copy-rows", type=int, default=50_000_000, help="of the part memory")
    parser.add_argument("--margin", type=float, default=1, help="the factor by which a ratio may miss its target")
    options = parser.parse_args()
    began = time.monotonic()
    parts = {}
    if "cost" in options.parts:
        parts["cost"] = compare_cost(options.rows, options.rounds, RATIO_MAX * options.margin, options.only)
    if "memory" in options.parts:
        parts["memory"] = measure_memory(options.copy_rows)
    return print_result("bench-loads", began, {"ok": all(part["ok"] for part in parts.values()), **parts})


if __name__ == "__main__":
    sys.exit(main())
