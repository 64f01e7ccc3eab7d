"""Runs the storage benchmarks in sequence, each in its own process on one core and with a time limit.

The last line is JSON. Exits with 1 if any benchmark misses a target.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from typing import Any

from bench.harness.report import print_result
from bench.storage import support

# Time limits in seconds for the full and the small run, allowing for a busy machine.
LIMITS = {
    "storage_ingest": (600, 120),
    "storage_size": (900, 300),
    "storage_read": (300, 120),
    "storage_late": (300, 120),
    "storage_open": (300, 120),
    "storage_schema": (300, 120),
}


def run(name: str, small: bool, limit_s: int) -> dict[str, Any]:
    command = [sys.executable, "-m", name.replace("storage_", "bench.storage."), *(["--small"] if small else [])]
    try:
        process = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=limit_s, check=False)
    except subprocess.TimeoutExpired:
        return {"target": name, "ok": False, "missed": [f"not done after {limit_s} s"]}
    print(process.stdout, end="", flush=True)
    try:
        figures: dict[str, Any] = json.loads(process.stdout.splitlines()[-1])
        return figures
    except (ValueError, IndexError):
        return {
            "target": name,
            "ok": False,
            "missed": [f"it ended with {process.returncode} and without its last line"],
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", action="store_true", help="a run of about a minute that checks no speeds")
    small = parser.parse_args().small
    limits = {name: seconds[small] for name, seconds in LIMITS.items()}
    print(f"runs {', '.join(limits)} one after another, at most {sum(limits.values())} s", flush=True)
    began = time.monotonic()
    results = {name: run(name, small, limit) for name, limit in limits.items()}
    missed = [
        f"{name}: {target}" for name, figures in results.items() for target in figures.get("missed", ["no result"])
    ]
    result = {
        "ok": all(figures.get("ok") is True for figures in results.values()) and not missed,
        "missed": missed,
        "small": small,
        "seed": support.SEED,
        "results": results,
    }
    raise SystemExit(print_result("bench-storage", began, result))


if __name__ == "__main__":
    main()
