"""Loads the same rows through COPY in its three formats and through line protocol, each into a new node of 1 GiB.

Prints the node's CPU time per point, including a final flush, and its peak memory. Each COPY is one statement. Fails if
the stored rows differ from the generated ones. At the default size, it also fails if a format of COPY costs more than
line protocol, or if a node exceeds its memory.
"""

import argparse
import io
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import psycopg
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from bench.harness.http import AUTHORIZATION
from bench.harness.launcher import this_server
from bench.harness.peers import free_port
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import Session

ROWS, CHUNK_ROWS, METERS = 10_000_000, 50_000, 1_000
START_MS, STEP_MS = 1_735_689_600_000, 10_000
POSTGRES_EPOCH_MS = 946_684_800_000
NODE_MB = 1_024
FIELDS = ("power", "voltage", "energy")
LINES = "lines"
FORMATS = (LINES, "text", "csv", "binary")
TABLE = "CREATE TABLE readings (meter TAG, power DOUBLE, voltage DOUBLE, energy INT64)"
TOTALS = "SELECT count(*), sum(round(10 * power)), sum(round(10 * voltage)), sum(energy) FROM readings"


def chunks(rows: int) -> Iterator[pa.Table]:
    rng, names = np.random.default_rng(1), pa.array([f"m{number:04}" for number in range(METERS)])
    for first in range(0, rows, CHUNK_ROWS):
        steps, meters = np.divmod(np.arange(first, min(rows, first + CHUNK_ROWS)), METERS)
        yield pa.table(
            {
                "time": START_MS + steps * STEP_MS,
                "meter": names.take(meters),
                "power": rng.gamma(2, 400, len(steps)).round(1),
                "voltage": rng.normal(230, 2, len(steps)).round(1),
                "energy": steps * (100 + meters),
            }
        )


def as_lines(chunk: pa.Table) -> bytes:
    times, meter, power, voltage, energy = (column.combine_chunks().cast(pa.string()) for column in chunk.columns)
    parts = "readings,meter=", meter, " power=", power, ",voltage=", voltage, ",energy=", energy, "i ", times, "\n"
    lines = pc.binary_join_element_wise(*parts, "")
    return lines.buffers()[2][: pc.sum(pc.binary_length(lines)).as_py()].to_pybytes()


def as_text(chunk: pa.Table, delimiter: str) -> bytes:
    distinct = chunk["time"].combine_chunks().dictionary_encode()
    times = distinct.dictionary.cast(pa.timestamp("ms", "UTC")).cast(pa.string()).take(distinct.indices)
    options = pyarrow.csv.WriteOptions(include_header=False, delimiter=delimiter, quoting_style="none")
    pyarrow.csv.write_csv(chunk.set_column(0, "time", times), output := io.BytesIO(), options)
    return output.getvalue()


def as_binary(chunk: pa.Table) -> bytes:
    values = {name: chunk[name].to_numpy() for name in ("time", *FIELDS)}
    values["time"] = (values["time"] - POSTGRES_EPOCH_MS) * 1_000
    values["meter"] = np.frombuffer(chunk["meter"].combine_chunks().buffers()[2], "S5", len(chunk))
    layout = [("count", ">i2")]
    for name in chunk.column_names:
        layout += [(f"{name} length", ">i4"), (name, values[name].dtype.newbyteorder(">"))]
    records = np.empty(len(chunk), layout)
    records["count"] = chunk.num_columns
    for name, column in values.items():
        records[f"{name} length"], records[name] = column.itemsize, column
    return records.tobytes()


def send(kind: str, rows: int, connection: psycopg.Connection, web_port: int) -> None:
    if kind == LINES:
        for chunk in chunks(rows):
            url, headers = f"http://127.0.0.1:{web_port}/write?db=plant&precision=ms", {"Authorization": AUTHORIZATION}
            urllib.request.urlopen(urllib.request.Request(url, as_lines(chunk), headers), timeout=120).close()
        return
    with connection.cursor().copy(f"COPY readings FROM STDIN (FORMAT {kind})") as copy:
        if kind == "binary":
            copy.write(b"PGCOPY\n\xff\r\n\0" + bytes(8))
        for chunk in chunks(rows):
            copy.write(as_binary(chunk) if kind == "binary" else as_text(chunk, "," if kind == "csv" else "\t"))


def expected_totals(rows: int) -> tuple[int, ...]:
    totals = np.zeros(len(FIELDS), np.int64)
    for chunk in chunks(rows):
        totals += [
            int((factor * chunk[name].to_numpy()).round().sum())
            for name, factor in zip(FIELDS, (10, 10, 1), strict=True)
        ]
    return rows, *totals.tolist()


def measure(kind: str, rows: int) -> tuple[dict[str, float], tuple[int, ...]]:
    """Load the rows into a new node. Return the figures, and the totals of what it has stored."""
    port = free_port()
    keys = {"enable_postgres_port": "true", "postgres_port": port, "node_memory_mb": NODE_MB}
    with tempfile.TemporaryDirectory() as directory, this_server(1, Path(directory), **keys) as server:
        assert server.cluster is not None
        (pid,), web_port = server.pids, server.cluster.member(1).web_port
        with closing(Session(server.ports[0])) as session:
            for text in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE plant", "USE plant", TABLE):
                session.execute(text)
            with psycopg.connect(f"postgresql://root:root@127.0.0.1:{port}/plant", autocommit=True) as connection:
                send(kind, METERS, connection, web_port)  # creates the devices, and loads the modules
                began, began_ms = time.monotonic(), cpu_ms(pid)
                send(kind, rows, connection, web_port)
                session.execute("FLUSH")
                figures = {
                    "cpu_ns_per_point": round(1e6 * (cpu_ms(pid) - began_ms) / (rows * len(FIELDS))),
                    "elapsed_s": round(time.monotonic() - began, 1),
                    "peak_mb": round(memory_mb(pid, peak=True)),
                }
                return figures, tuple(map(int, connection.execute(TOTALS).fetchall()[0]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--only", nargs="+", choices=FORMATS, default=FORMATS)
    options, began = parser.parse_args(), time.monotonic()
    if options.rows < METERS:
        parser.error(f"--rows must be at least {METERS}")
    expected, results, problems = expected_totals(options.rows), {}, []
    print_heading(f"{options.rows:,} rows", "CPU ns per point", "seconds", "peak MB")
    for kind in options.only:
        results[kind], totals = measure(kind, options.rows)
        print_row(kind, *results[kind].values())
        if totals != expected:
            problems.append(f"{kind}: the totals are {totals}, not {expected}")
    for kind, figures in results.items() if options.rows >= ROWS else ():
        if figures["cpu_ns_per_point"] > results.get(LINES, figures)["cpu_ns_per_point"]:
            problems.append(f"{kind} costs more than line protocol")
        if figures["peak_mb"] > NODE_MB:
            problems.append(f"{kind} needs more than {NODE_MB} MB")
    return print_result("bench-copy", began, {"ok": not problems, "problems": problems, "rows": options.rows} | results)


if __name__ == "__main__":
    sys.exit(main())
