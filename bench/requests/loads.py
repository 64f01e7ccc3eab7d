"""The CPU time of loads and inserts beside the previous release, the cost of undo, and the memory of a long COPY."""

import argparse
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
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
from bench.harness.thrift import THRIFT, Session

PREVIOUS_RELEASE = "790dd7ff"
RATIO_MAX = 1.2
INSERT_RATIO_MAX = 1.05  # the same cost, within the precision of the measurement
UNDO_RATIO_MAX = 1.5
SMALL_WRITE_ROWS = 1_000
NODE_MEMORY_MIB = 1_024
START_MS = 1_767_225_600_000  # 2026-01-01
DEVICES = 100
PARTS = "cost", "inserts", "undo", "memory"
PIECE_ROWS = 200_000
HEADER = b"time,site,meter,power,pulses\n"
COLUMNS = "(site TAG, meter TAG, power DOUBLE, pulses INT64)"


def csv_rows(first: int, count: int, site: str = "north", power: float = 0) -> bytes:
    """Return rows of devices that send a reading each second. Row n has n pulses, and is earlier for a negative n."""
    numbers = np.arange(first, first + count)
    columns = {
        "time": pa.array(START_MS + numbers // DEVICES * 1_000, pa.timestamp("ms", "UTC")),
        "site": pa.repeat(site, count),
        "meter": pa.array([f"m{device}" for device in range(DEVICES)]).take(numbers % DEVICES),
        "power": numbers * 7_919 % 10_007 / 8 + power,
        "pulses": numbers,
    }
    sink = pa.BufferOutputStream()
    csv.write_csv(pa.table(columns), sink, csv.WriteOptions(include_header=False, quoting_style="none"))
    return bytes(sink.getvalue())


def csv_pieces(count: int, piece_rows: int = PIECE_ROWS, power: float = 0) -> Iterator[bytes]:
    return (csv_rows(first, min(piece_rows, count - first), power=power) for first in range(0, count, piece_rows))


def with_finer_times(pieces: list[bytes]) -> list[bytes]:
    """Add digits that a cluster with millisecond precision truncates."""
    return [piece.replace(b".000Z,", b".000250Z,") for piece in pieces]


def tablet_requests(count: int) -> list[Any]:
    """Return the same rows as `csv_pieces`, as small tablets that still lack their session and table."""
    requests = []
    for first in range(0, count, SMALL_WRITE_ROWS):
        numbers = np.arange(first, min(first + SMALL_WRITE_ROWS, count))
        tags = [b"north"] * len(numbers) + [b"m%d" % (number % DEVICES) for number in numbers.tolist()]
        cells = b"".join(len(tag).to_bytes(4) + tag for tag in tags)
        cells += (numbers * 7_919 % 10_007 / 8).astype(">f8").tobytes() + numbers.astype(">i8").tobytes()
        times = (START_MS + numbers // DEVICES * 1_000).astype(">i8").tobytes()
        names = ["site", "meter", "power", "pulses"]
        request = THRIFT.TSInsertTabletReq(0, "", names, cells, times, [11, 11, 4, 2], len(numbers))
        request.writeToTable = True
        request.columnCategories = [0, 0, 1, 1]
        requests.append(request)
    return requests


class Node:
    """A node of one source tree, with a table session and a PostgreSQL session."""

    def __init__(self, checkout: Path, pid: int, port: int, session: Session, postgres: psycopg.Connection) -> None:
        self._checkout = checkout
        self._port = port
        self._session = session
        self._postgres = postgres
        self.pid = pid
        self.execute = session.execute

    def import_file(self, table: str, path: Path, *options: str) -> str:
        return self._import(path, "--table", table, "--database", "plant", *options)

    def import_into_tree(self, database: str, path: Path) -> None:
        self._import(path, "--device", f"root.{database}", "--device-column", "site", "--device-column", "meter")

    def _import(self, path: Path, *options: str) -> str:
        command = [sys.executable, "-m", "iotdb_cluster", "import", str(path), *options, "-p", str(self._port)]
        environment = os.environ | {"PYTHONPATH": str(self._checkout)}
        run = subprocess.run(command, cwd=self._checkout, env=environment, capture_output=True, check=False)
        if run.returncode:
            raise WrongResult(f"the import has failed: {(run.stdout + run.stderr).decode()}")
        return run.stdout.decode()

    def copy(self, table: str, pieces: Iterable[bytes]) -> None:
        with self._postgres.cursor().copy(f"COPY {table} FROM STDIN (FORMAT csv)") as stream:
            for piece in pieces:
                stream.write(piece)

    def insert_tablets(self, table: str, requests: Sequence[Any]) -> None:
        for request in requests:
            request.sessionId = self._session.id
            request.deviceId = table
            self._session.call("insertTablet", request)

    def check_rows(self, table: str, count: int) -> None:
        query = f"SELECT count(*), sum(pulses) FROM {table} WHERE site = 'north' AND time >= '2026-01-01Z'"
        if (found := self._postgres.execute(query).fetchone()) != (count, count * (count - 1) // 2):
            raise WrongResult(f"{table} should have {count} new rows, but their count and sum are {found}")

    def check_points(self, database: str, count: int) -> None:
        with closing(Session(self._port, timeout_s=600)) as tree:
            query = f"SELECT count(pulses), sum(pulses) FROM root.{database}.north.* WHERE time >= {START_MS}"
            _, columns = tree.execute(f"{query} GROUP BY LEVEL = 1").decode()
        if (found := [int(cells[0]) for cells in columns.values()]) != [count, count * (count - 1) // 2]:
            raise WrongResult(f"root.{database} should have {count} new points, but their count and sum are {found}")

    def total_power(self, table: str) -> Any:
        return self._postgres.execute(f"SELECT sum(power) FROM {table}").fetchone()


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


@dataclass(frozen=True, slots=True)
class Case:
    """A way to load rows into the table or database with a given name, which `prepare` fills beforehand."""

    name: str
    load: Callable[[Node, str], object]
    prepare: Callable[[Node, str], object] = lambda _node, _name: None
    check: Callable[[Node, str, int], None] = Node.check_rows
    ratio_max: float = RATIO_MAX


def _cpu_ms_of(node: Node, work: Callable[[], object]) -> float:
    """Return the CPU time of some work, up to the end of a flush."""
    node.execute("FLUSH")
    before = _total_cpu_ms(node)
    work()
    node.execute("FLUSH")
    return _total_cpu_ms(node) - before


def _measure(node: Node, case: Case, name: str, rows: int) -> float:
    node.execute(f"CREATE TABLE {name} {COLUMNS}")
    case.prepare(node, name)
    spent = _cpu_ms_of(node, lambda: case.load(node, name))
    case.check(node, name, rows)
    return spent


def _csv_file(path: Path, pieces: Iterable[bytes]) -> Path:
    path.write_bytes(b"".join([HEADER, *pieces]))
    return path


def load_cases(rows: int, scratch: Path) -> list[Case]:
    pieces = list(csv_pieces(rows))
    fine_pieces = with_finer_times(pieces)
    path = _csv_file(scratch / "rows.csv", pieces)
    # The same devices before the new rows, and other devices at the same times.
    earlier = [csv_rows(-(rows // 10), rows // 10), csv_rows(0, rows // 10, "south")]
    earlier_path = _csv_file(scratch / "earlier.csv", earlier)

    def select(node: Node, table: str) -> None:
        node.execute(f"INSERT INTO {table} SELECT * FROM source")

    def import_into_tree(node: Node, database: str) -> None:
        node.import_into_tree(database, path)

    loads: dict[str, Callable[[Node, str], object]] = {
        "import": lambda node, table: node.import_file(table, path),
        "COPY": lambda node, table: node.copy(table, pieces),
        "INSERT ... SELECT": select,
    }
    cases = []
    for name, load in loads.items():
        cases.append(Case(f"{name}, empty table", load))
        cases.append(Case(f"{name}, used table", load, lambda node, table: node.copy(table, earlier)))
    return [
        *cases,
        Case(
            "COPY of finer times, used table",
            lambda node, table: node.copy(table, fine_pieces),
            lambda node, table: node.copy(table, with_finer_times(earlier)),
        ),
        Case("import, empty tree", import_into_tree, check=Node.check_points),
        Case(
            "import, used tree",
            import_into_tree,
            lambda node, database: node.import_into_tree(database, earlier_path),
            Node.check_points,
        ),
    ]


def insert_cases(rows: int, _scratch: Path) -> list[Case]:
    tablets = tablet_requests(rows)
    pieces = list(csv_pieces(rows, SMALL_WRITE_ROWS))

    def insert(node: Node, table: str) -> None:
        node.insert_tablets(table, tablets)

    def correct_other_rows(node: Node, table: str) -> None:
        node.copy(table, [csv_rows(0, SMALL_WRITE_ROWS, "south")])
        node.execute(f"UPDATE {table} SET power = power + 1")

    return [
        Case("tablets", insert, ratio_max=INSERT_RATIO_MAX),
        Case("tablets after an UPDATE", insert, correct_other_rows, ratio_max=INSERT_RATIO_MAX),
        Case(
            f"COPY of {SMALL_WRITE_ROWS:,} rows at a time",
            lambda node, table: [node.copy(table, [piece]) for piece in pieces],
        ),
    ]


def compare_releases(
    cases_of: Callable[[int, Path], list[Case]], rows: int, rounds: int, margin: float, only: str
) -> Figures:
    """Load the same rows into a node of each release in alternating order, and compare the medians."""
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(prefix="iotdb-bench-"))
        nodes = [stack.enter_context(started(tree)) for tree in (export(PREVIOUS_RELEASE, scratch), None)]
        for node in nodes:
            _measure(node, Case("", lambda node, table: node.copy(table, csv_pieces(rows))), "source", rows)
        print_heading(f"CPU ms for {rows:,} rows", "previous", "this", "ratio")
        ratios = {}
        is_met = True
        for case in (case for case in cases_of(rows, Path(scratch)) if only in case.name):
            for node in nodes:  # the first run loads libraries
                _measure(node, case, f"warm{len(ratios)}", rows)
            settle([node.pid for node in nodes], 1)
            spent: dict[Node, list[float]] = {node: [] for node in nodes}
            for number in range(rounds):
                for node in nodes[:: 1 if number % 2 else -1]:
                    spent[node].append(_measure(node, case, f"t{len(ratios)}_{number}", rows))
            previous, current = map(median, spent.values())
            ratio = ratios[case.name] = round(current / previous, 3)
            is_met &= ratio <= case.ratio_max * margin
            print_row(case.name, previous, current, ratio, missed=ratio > case.ratio_max * margin)
    return {"ok": is_met, "ratios": ratios}


def _settled_cpu_ms(node: Node, work: Callable[[], object]) -> float:
    """Like `_cpu_ms_of`, but first wait for the merges and copies that earlier steps have caused."""
    node.execute("FLUSH")
    settle([node.pid], 1)
    return _cpu_ms_of(node, work)


def _undo_number(message: str) -> int:
    if (match := re.search(r"UNDO (\d+) reverts", message)) is None:
        raise WrongResult(f"the statement should be undoable, but its response is: {message}")
    return int(match[1])


def _replace_rows(node: Node, table: str, rows: int, first: Path, second: Path) -> tuple[float, float]:
    """Return the CPU time of a first import, and of one that replaces all its values."""
    node.execute(f"CREATE TABLE {table} {COLUMNS}")
    imported = _settled_cpu_ms(node, lambda: node.import_file(table, first))
    power = node.total_power(table)
    output: list[str] = []
    replaced = _settled_cpu_ms(node, lambda: output.append(node.import_file(table, second, "--replace")))
    if node.total_power(table) == power:
        raise WrongResult(f"the import has not replaced the values of {table}")
    node.execute(f"UNDO {_undo_number(output[0])}")
    node.check_rows(table, rows)
    if node.total_power(table) != power:
        raise WrongResult(f"the undo has not restored the values of {table}")
    return imported, replaced


def _undo_delete(node: Node, table: str, rows: int, pieces: Sequence[bytes]) -> tuple[float, float]:
    """Return the CPU time of a COPY, and of the undo of a DELETE of its rows."""
    node.execute(f"CREATE TABLE {table} {COLUMNS}")
    copied = _settled_cpu_ms(node, lambda: node.copy(table, pieces))
    number = _undo_number(node.execute(f"DELETE FROM {table}").header.status.message)
    undone = _settled_cpu_ms(node, lambda: node.execute(f"UNDO {number}"))
    node.check_rows(table, rows)
    return copied, undone


def measure_undo(rows: int, rounds: int, ratio_max: float, only: str) -> Figures:
    """Compare a load that can be undone, and an undo, with a plain load of the same rows."""
    with tempfile.TemporaryDirectory(prefix="iotdb-bench-") as scratch, started(None) as node:
        pieces = list(csv_pieces(rows))
        first = _csv_file(Path(scratch, "first.csv"), pieces)
        second = _csv_file(Path(scratch, "second.csv"), csv_pieces(rows, power=1))
        cases: dict[str, Callable[[str], tuple[float, float]]] = {
            "import --replace, beside a first import": lambda table: _replace_rows(node, table, rows, first, second),
            "UNDO of a DELETE, beside a COPY": lambda table: _undo_delete(node, table, rows, pieces),
        }
        print_heading(f"CPU ms for {rows:,} rows", "plain load", "this", "ratio")
        ratios: dict[str, float] = {}
        for name, run in ((name, run) for name, run in cases.items() if only in name):
            spent = [run(f"t{len(ratios)}_{number}") for number in range(rounds + 1)]  # the first loads libraries
            plain, current = map(median, zip(*spent[1:], strict=True))
            ratios[name] = round(current / plain, 3)
            print_row(name, plain, current, ratios[name], missed=ratios[name] > ratio_max)
    return {"ok": all(ratio <= ratio_max for ratio in ratios.values()), "ratios": ratios}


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
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--rows", type=int, default=1_000_000, help="of each load, except in the part memory")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help="measure only the cases whose names contain this text")
    parser.add_argument("--copy-rows", type=int, default=50_000_000, help="of the part memory")
    parser.add_argument("--margin", type=float, default=1, help="the factor by which a ratio may miss its target")
    options = parser.parse_args()
    began = time.monotonic()
    parts = {}
    for part, cases_of in ("cost", load_cases), ("inserts", insert_cases):
        if part in options.parts:
            parts[part] = compare_releases(cases_of, options.rows, options.rounds, options.margin, options.only)
    if "undo" in options.parts:
        parts["undo"] = measure_undo(options.rows, options.rounds, UNDO_RATIO_MAX * options.margin, options.only)
    if "memory" in options.parts:
        parts["memory"] = measure_memory(options.copy_rows)
    return print_result("bench-loads", began, {"ok": all(part["ok"] for part in parts.values()), **parts})


if __name__ == "__main__":
    sys.exit(main())
