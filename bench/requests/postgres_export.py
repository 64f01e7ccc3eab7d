"""Loads a table into pandas through ADBC, from the PostgreSQL port and from a real PostgreSQL, in alternating rounds.

Fails if the rows differ from the generated ones. At the default size, it also fails if this server is slower, or if its
peak memory is much higher for the whole table than for a fifth of it.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import adbc_driver_postgresql.dbapi as adbc
import numpy as np
import pandas as pd
import pyarrow as pa

from bench.harness.postgres import real_postgres
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import Session
from bench.history.encoding import table_tablets, tag_column

ROWS, CHUNK_ROWS, METERS = 10_000_000, 500_000, 1_000
START_MS, STEP_MS = 1_735_689_600_000, 900_000
GROWTH_MB_MAX = 64
QUERY = "SELECT time, site, meter, power, voltage, energy FROM readings"


def chunks(rows: int) -> Iterator[pa.Table]:
    """Yield readings of all meters every 15 minutes. The tags vary in length, and one field has nulls."""
    rng = np.random.default_rng(1)
    for first in range(0, rows, CHUNK_ROWS):
        steps, meters = np.divmod(np.arange(first, min(rows, first + CHUNK_ROWS)), METERS)
        columns = {
            "time": START_MS + steps * STEP_MS,
            "site": tag_column([f"site{number}" for number in range(20)], meters % 20),
            "meter": tag_column([f"m{number}" for number in range(METERS)], meters),
            "power": pa.array(rng.gamma(2, 400, len(steps)).round(1), mask=rng.random(len(steps)) < 0.01),
            "voltage": rng.normal(230, 2, len(steps)).round(1),
            "energy": steps * (100 + meters),
        }
        yield pa.table(columns)


def with_postgres_types(chunk: pa.Table) -> pa.Table:
    times = chunk["time"].cast(pa.timestamp("ms", "UTC")).cast(pa.timestamp("us", "UTC"))
    tags = [chunk[name].cast(pa.string()) for name in ("site", "meter")]
    return pa.table([times, *tags, *chunk.columns[3:]], chunk.column_names)


def checksum(frame: pd.DataFrame) -> int:
    """Return a hash of the rows that does not depend on their order."""
    return int(pd.util.hash_pandas_object(frame, index=False).to_numpy().sum())


def load(port: int, reference_url: str, rows: int) -> int:
    """Write the same rows to both servers, and return their checksum."""
    total = 0
    with closing(Session(port)) as session, adbc.connect(reference_url, autocommit=True) as reference:
        for text in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE plant", "USE plant"):
            session.execute(text)
        with reference.cursor() as cursor:
            for chunk in chunks(rows):
                for request in table_tablets(session.id, "readings", chunk):
                    session.call("insertTablet", request)
                converted = with_postgres_types(chunk)
                cursor.adbc_ingest("readings", converted, mode="create_append")
                total += checksum(converted.to_pandas())
            cursor.executescript("VACUUM (FREEZE, ANALYZE) readings")
            cursor.executescript("CHECKPOINT")
        session.execute("FLUSH")
    return total % (1 << 64)


def read(url: str, node_pid: int | None, query: str = QUERY) -> tuple[pd.DataFrame, dict[str, float]]:
    """Load a result into pandas and measure it. Without `node_pid`, the server is PostgreSQL's backend process."""
    with adbc.connect(url) as connection:
        pid = node_pid or int(pd.read_sql_query("SELECT pg_backend_pid()", connection).iloc[0, 0])
        began, client_s, server_ms = time.monotonic(), time.process_time(), cpu_ms(pid)
        frame = pd.read_sql_query(query, connection)
        return frame, {
            "elapsed_s": time.monotonic() - began,
            "server_cpu_s": (cpu_ms(pid) - server_ms) / 1_000,
            "client_cpu_s": time.process_time() - client_s,
        }


def compare(directory: Path, rows: int, rounds: int) -> dict:
    cluster, loaded = Processes(directory / "node", nodes=1), directory / "checksum"
    cluster.loopback.enables_postgres = True
    with real_postgres(directory / "postgres", shared_buffers="2GB", max_wal_size="256MB") as reference:
        if not loaded.exists():
            with cluster:
                loaded.write_text(str(load(cluster.ports[0], reference.url(), rows)))
        with cluster:  # a new process, whose peak memory does not include the load
            (pid,), url = cluster.pids, f"postgresql://root:root@127.0.0.1:{cluster.member(1).postgres_port}/plant"
            servers = {"here": (url, pid), "PostgreSQL": (reference.url(), None)}
            read(
                url, pid, f"{QUERY} WHERE time < '{pd.Timestamp(START_MS + rows // 5 // METERS * STEP_MS, unit='ms')}Z'"
            )
            fifth_mb, expected = memory_mb(pid, peak=True), int(loaded.read_text())
            problems = [f"{name}: wrong rows" for name in servers if checksum(read(*servers[name])[0]) != expected]
            samples: dict[str, list[dict[str, float]]] = {name: [] for name in servers}
            for number in range(rounds):
                for name in sorted(servers, reverse=number % 2 == 1):
                    samples[name].append(read(*servers[name])[1])
            peak_mb = memory_mb(pid, peak=True)
    ours, theirs = (
        {key: round(statistics.median(run[key] for run in runs), 3) for key in runs[0]} for runs in samples.values()
    )
    print_heading(f"{rows:,} rows, medians of {rounds} rounds", *servers)
    for key in ours:
        print_row(key, ours[key], theirs[key])
    print_row("peak memory in MB, after a fifth of the rows", fifth_mb)
    print_row("peak memory in MB, after all rounds", peak_mb)
    if rows >= ROWS and ours["elapsed_s"] > theirs["elapsed_s"]:
        problems.append("this server is slower")
    if rows >= ROWS and peak_mb > fifth_mb + GROWTH_MB_MAX:
        problems.append("the node's memory grows with the result")
    problems += cluster.complaints()
    memory = {"fifth_mb": round(fifth_mb), "peak_mb": round(peak_mb)}
    return {"ok": not problems, "problems": problems, "rows": rows, "here": ours | memory, "postgres": theirs}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data", type=Path, help="a directory that keeps the loaded data for later runs")
    options, began = parser.parse_args(), time.monotonic()
    with ExitStack() as stack:
        if options.data is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            directory.chmod(0o711)  # PostgreSQL may run as another user
        else:
            directory = options.data / f"{options.rows}-rows"
        return print_result("bench-postgres", began, compare(directory, options.rows, options.rounds))


if __name__ == "__main__":
    sys.exit(main())
