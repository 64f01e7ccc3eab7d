"""Runs many random histories against the store and a dict: writes, late rows, overwrites, deletes, expiry, flushes,
compactions, restarts, copies, corruption with repair, and power cuts at any disk call.

    python -m tests.storage.histories --n 20000 [--seed 1] [--jobs 2] [--first 0]

Half of the histories have power cuts, half have several shards that share files, and half treat their data as wide
and sparse. The last line of output is a JSON summary.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from tests.storage import store_model, test_model, test_shared_files

HERE = Path(__file__).parent
HISTORY_S_MAX = 10  # on average; five times the usual cost
LIMIT_S_MIN = 600
PROGRESS_HISTORIES = 200


def run_one(seed: int, number: int) -> str:
    """Run one history and return a description of its failure, or an empty string."""
    rng = random.Random(f"{seed}:{number}")
    try:
        with store_model.sparse_limits() if number % 8 > 3 else nullcontext():
            if number % 4 > 1:
                (test_shared_files.run_power_cuts if number % 2 else test_shared_files.run_history)(rng.getrandbits(60))
            elif number % 2:
                test_model.run_power_cuts(rng.getrandbits(60))
            else:
                test_model.run_history(test_model.random_script(rng), rng.getrandbits(32))
    except Exception:
        return f"history {number} of seed {seed}: {traceback.format_exc(limit=-3)}"
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--n", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="begin with this history")
    parser.add_argument("--jobs", type=int, default=1)
    options = parser.parse_args()
    limit_s = max(LIMIT_S_MIN, options.n * HISTORY_S_MAX // options.jobs)
    print(f"{options.n} histories of the store against a dict; at most {limit_s // 60} minutes", flush=True)
    began = time.monotonic()
    done, failures = 0, []
    numbers = range(options.first, options.first + options.n)
    with ProcessPoolExecutor(options.jobs) as pool:
        for failure in pool.map(partial(run_one, options.seed), numbers, chunksize=20):
            done += 1
            if failure:
                failures.append(failure)
                print(failure, flush=True)
            if done % PROGRESS_HISTORIES == 0:
                print(f"{len(failures)} failed before history {options.first + done}", flush=True)
            if time.monotonic() - began > limit_s or len(failures) >= 10:
                pool.shutdown(cancel_futures=True)
                break
    ok = not failures and done == options.n
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], cwd=HERE, capture_output=True, text=True, check=False
    ).stdout.strip()
    figures = {"target": "storage-model", "ok": ok, "histories": done, "failed": len(failures), "seed": options.seed}
    print(json.dumps({**figures, "commit": commit, "seconds": round(time.monotonic() - began, 1)}))
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
