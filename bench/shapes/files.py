"""Measures the CPU time of `iotdb import` and `iotdb export` with a table of meter readings, as CSV and as Parquet.

Each figure is that of the command and a new node together, without the flush after an import. Each file is imported
into a table of its own, and the export of that table must have the same rows.

The last line is JSON. Exits with 1 if a command fails, a result is wrong or, at the default size, a figure is more than
half of that of --previous.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet

from bench.harness.launcher import Server, this_server
from bench.harness.processes import ROOT
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.history.clients import TabletClient
from bench.history.run import WrongResult, settle
from bench.shapes.data import START

Costs = dict[str, dict[str, float]]  # by step: the CPU seconds of the command and of the node
DATABASE = "plant"
FORMATS = ("csv", "parquet")
ROWS_DEFAULT = 4_000_000
METERS = 500
STEP_MS = 60_000
RATIO_MAX = 0.5  # to release 0.5.0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rows", type=int, default=ROWS_DEFAULT)
    add("--rounds", type=int, default=3, help="the figures are medians of this many rounds")
    add("--seed", type=int, default=1)
    add("--previous", type=Path, metavar="CHECKOUT", help="alternate with the command and node of another source tree")
    options = parser.parse_args()
    if options.rows < 1 or options.rounds < 1:
        parser.error("--rows and --rounds must be at least 1")
    return options


def readings(rows: int, seed: int) -> pa.Table:
    """Return a reading of each meter for each minute, ordered by time and meter."""
    rng = np.random.default_rng(seed)
    minutes, meters = np.divmod(np.arange(rows), METERS)
    volts = rng.normal(230, 2, rows).round(1)
    amps = rng.gamma(2, 4, rows).round(2)
    kw = (volts * amps / 1_000).round(3)
    kwh = np.resize(kw / 60, (minutes[-1] + 1, METERS)).cumsum(axis=0).ravel()[:rows].round(3)
    names = pa.array([f"m{number:03}" for number in range(METERS)])
    times = pa.array(START + minutes * STEP_MS, pa.timestamp("ms", "UTC"))
    return pa.table({"time": times, "meter": names.take(meters), "volts": volts, "amps": amps, "kw": kw, "kwh": kwh})


def write_inputs(rows: pa.Table, directory: Path) -> None:
    pyarrow.parquet.write_table(rows, directory / "in.parquet")
    with (directory / "in.csv").open("wb") as file:
        file.write(",".join(rows.column_names).encode() + b"\n")
        pyarrow.csv.write_csv(rows, file, pyarrow.csv.WriteOptions(include_header=False, quoting_style="none"))


def check_export(path: Path, expected: pa.Table) -> None:
    """Raise WrongResult unless the file has exactly the expected rows, in any order."""
    rows = pyarrow.csv.read_csv(path) if path.suffix == ".csv" else pyarrow.parquet.read_table(path)
    if rows.column_names != expected.column_names:
        raise WrongResult(f"{path.name} has the columns {rows.column_names}")
    if not rows.cast(expected.schema).sort_by([("time", "ascending"), ("meter", "ascending")]).equals(expected):
        raise WrongResult(f"the {len(rows):,} rows of {path.name} differ from the {len(expected):,} imported ones")


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_command(checkout: Path, server: Server, *arguments: str) -> dict[str, float]:
    """Run the `iotdb` command of a source tree, and return its CPU seconds and the node's. Raises WrongResult."""
    command = [sys.executable, "-m", "iotdb_cluster", *arguments, f"--database={DATABASE}", f"--port={server.ports[0]}"]
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    command_before_s = _children_cpu_s()
    node_before_ms = cpu_ms(*server.pids)
    run = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    if run.returncode:
        raise WrongResult(f"iotdb {arguments[0]} exited with {run.returncode}: {run.stdout}{run.stderr}")
    return {"command_s": _children_cpu_s() - command_before_s, "node_s": (cpu_ms(*server.pids) - node_before_ms) / 1e3}


def run_round(checkout: Path, directory: Path, expected: pa.Table) -> Costs:
    """Import and export both formats with a new node. Raises WrongResult."""
    costs = {}
    with this_server(checkout=checkout) as server, closing(TabletClient(server, DATABASE)) as client:
        for form in FORMATS:
            table = f"from_{form}"
            source, output = (directory / f"{name}.{form}" for name in ("in", "out"))
            settle(server.pids, 1)
            costs[f"import {form}"] = run_command(
                checkout, server, "import", f"--table={table}", "--tag=meter", str(source)
            )
            client.execute("FLUSH")
            settle(server.pids, 2)
            costs[f"export {form}"] = run_command(checkout, server, "export", table, f"--output={output}")
            check_export(output, expected)
    return costs


def medians(rounds: list[Costs]) -> Costs:
    """Return the median costs of each step, with those of both processes together as `total_s`."""
    return {
        step: {name: median(costs[step][name] for costs in rounds) for name in first}
        | {"total_s": median(sum(costs[step].values()) for costs in rounds)}
        for step, first in rounds[0].items()
    }


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    sizes = {"rows": options.rows, "seed": options.seed}
    checkouts = {"here": ROOT} | ({"previous": options.previous.resolve()} if options.previous else {})
    rounds: dict[str, list[Costs]] = {name: [] for name in checkouts}
    rows = readings(options.rows, options.seed)
    with tempfile.TemporaryDirectory(prefix="files-") as scratch:
        write_inputs(rows, Path(scratch))
        try:
            for name in [*checkouts] * options.rounds:
                rounds[name].append(run_round(checkouts[name], Path(scratch), rows))
        except WrongResult as error:
            return print_result("bench-files", began, {"ok": False, "problems": [f"{name}: {error}"]} | sizes)
    figures = {name: medians(costs) for name, costs in rounds.items()}
    print_heading(f"{options.rows:,} rows, CPU seconds", "command", "node", "together", "previous", "ratio")
    missed = []
    for step, costs in figures["here"].items():
        previous_s = figures["previous"][step]["total_s"] if options.previous else None
        ratio = previous_s and costs["total_s"] / previous_s
        if ratio and ratio > RATIO_MAX:
            missed.append(step)
        print_row(step, *costs.values(), previous_s, ratio, missed=step in missed)
    outcome = {"ok": not (missed and options.rows == ROWS_DEFAULT), "problems": [], "missed": missed}
    return print_result("bench-files", began, outcome | sizes | figures)


if __name__ == "__main__":
    sys.exit(main())
