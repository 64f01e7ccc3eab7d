"""Fills an empty Apache IoTDB 2.0, moves its data with `iotdb migrate` and with `iotdb import`, and compares queries.

Each command writes to a new local node, and is killed once before it runs to completion.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.cli.migrate import workload
from tests.support.processes import Processes


def run(command: list[str], should_stop: Callable[[], bool]) -> int:
    began = time.monotonic()
    with subprocess.Popen([sys.executable, "-m", "iotdb_cluster", *command]) as process:
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
            if should_stop():
                process.kill()
                print(f"{command[0]}: killed", flush=True)
                return process.wait()
            time.sleep(0.2)
    usage = ended[2]
    cpu, seconds = usage.ru_utime + usage.ru_stime, time.monotonic() - began
    print(f"{command[0]}: {seconds:.1f} s, {cpu:.1f} s of CPU, {usage.ru_maxrss // 1024} MiB", flush=True)
    return os.waitstatus_to_exitcode(ended[1])


def check(command: list[str], host: str, port: int, kill_after: int) -> bool:
    with tempfile.TemporaryDirectory() as directory, Processes(Path(directory, "node"), nodes=1) as node:
        command = [*command, "-p", str(node.ports[0]), "--state", f"{directory}/state"]
        with workload.connect("127.0.0.1", node.ports[0]) as target, workload.connect(host, port) as source:

            def is_far_enough() -> bool:
                counts = workload.rows(target, "SELECT count(s_int64) FROM root.site.plant.plain")
                return bool(counts and counts[0][0] >= kill_after)

            if kill_after:
                run(command, is_far_enough)
            code = run(command, lambda: False)
            different = workload.differences(source, target, schema=command[0] == "migrate")
    print(f"{command[0]}: exit code {code}, {len(different)} queries differ", *different, sep="\n", flush=True)
    return code == 0 and not different


def snapshot(data: Path, copy: Path) -> None:
    """Copy the data files while the running server is not compacting them."""
    for _ in range(120):
        files = sorted(path for path in data.rglob("*.tsfile*") if not path.name.endswith(".resource"))
        if not any(path.name.endswith(".log") for path in files):
            with suppress(FileNotFoundError):
                for path in files:
                    (copy / path.relative_to(data)).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(path, copy / path.relative_to(data))
                return
        shutil.rmtree(copy, ignore_errors=True)
        time.sleep(1)
    raise TimeoutError("the source keeps compacting")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--source", required=True, metavar="HOST:PORT")
    parser.add_argument("--data", required=True, help="the source's data directory")
    parser.add_argument("--points", type=int, default=20_000_000)
    parser.add_argument("--steps", default="fill,migrate,import")
    parser.add_argument("--uninterrupted", action="store_true", help="to measure the speed")
    arguments = parser.parse_args()
    host, _, port = arguments.source.rpartition(":")
    steps = arguments.steps.split(",")
    if "fill" in steps:
        with workload.connect(host, int(port)) as source:
            workload.fill(source, arguments.points)
    kill_after = 0 if arguments.uninterrupted else arguments.points // 40
    with tempfile.TemporaryDirectory() as directory:
        snapshot(Path(arguments.data), Path(directory, "data"))
        commands = [["migrate", "--from", arguments.source], ["import", f"{directory}/data"]]
        results = [check(command, host, int(port), kill_after) for command in commands if command[0] in steps]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
