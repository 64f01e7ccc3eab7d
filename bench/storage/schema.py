"""Measures the memory, checkpoint and load time of a schema with a million series.

Each of 10,000 devices has 100 series with a unique alias, two tags (7 x 50 combinations) and a unique attribute. One
process creates and checkpoints them, and a second loads the checkpoint. The targets are 700 MB for the whole second
process, 10 s of CPU to load, and 10 ms for the part of a checkpoint that runs on the event loop.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import tempfile
import time
from typing import Any

from bench.storage import support
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.schema import Glob, SchemaTree, SeriesFilter, SeriesSpec

LIMIT_S = 300
DEVICES, SERIES = 10_000, 100
MEMORY_MAX_MB, OPEN_MAX_S, STEP_MAX_MS = 700, 10.0, 10.0


def build_tree(devices: int) -> SchemaTree:
    tree = SchemaTree("root.sg")
    for device in range(devices):
        tree.ensure_series(
            [
                SeriesSpec(
                    f"root.sg.area{device // 100}.d{device}.s{index}",
                    DataType.DOUBLE,
                    Encoding.GORILLA,
                    alias=f"alias{index}_of_{device}",
                    tags={"unit": f"u{index % 7}", "site": f"site{device % 50}"},
                    attributes={"serial": f"{device * SERIES + index:08d}"},
                )
                for index in range(SERIES)
            ]
        )
    return tree


def open_in_this_process(path: str) -> None:
    """Load a schema checkpoint, and print the time and memory used as JSON."""
    support.pin()
    began = time.process_time()
    with open(path, "rb") as file:
        data = file.read()
    tree = SchemaTree.load(data)
    seconds = time.process_time() - began
    del data
    gc.collect()
    memory = support.rss_mb()
    pattern = Glob.parse("root.sg.**")
    began = time.process_time()
    matches = list(tree.select(pattern, SeriesFilter(("site", "site7")), 1_000))
    filtering = time.process_time() - began
    series = tree.get("root.sg.area0.d7.alias3_of_7")
    if series is None or series.tags != {"unit": "u3", "site": "site7"} or not matches:
        raise SystemExit("the tree that was opened does not hold what was created")
    print(json.dumps({"series": len(tree), "open_cpu_s": round(seconds, 2), "rss_mb": memory,
                      "tag_filter_1000_ms": round(filtering * 1e3, 1)}))  # fmt: skip


def main() -> None:
    if len(sys.argv) == 3 and sys.argv[1] == "--open":
        open_in_this_process(sys.argv[2])
        return
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    devices = 500 if small else DEVICES
    start = time.process_time()
    tree = build_tree(devices)
    figures: dict[str, Any] = {"create_cpu_s": round(time.process_time() - start, 2)}
    gc.collect()
    gc.freeze()
    figures["rss_mb_after_creation"] = support.rss_mb()
    start = time.process_time()
    snapshot = tree.snapshot()
    snapshot_s = time.process_time() - start
    start = time.process_time()
    data = snapshot.dump()
    figures["encode_on_a_worker_cpu_s"] = round(time.process_time() - start, 2)
    figures["longest_step_on_the_loop_ms"] = round(snapshot_s * 1e3, 2)
    figures["checkpoint_bytes"] = len(data)
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "schema")
        with open(path, "wb") as file:
            file.write(data)
        child = subprocess.run(
            [sys.executable, "-m", "bench.storage.schema", "--open", path],
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )
    if child.returncode:
        raise SystemExit(child.stderr)
    figures["opened"] = opened = json.loads(child.stdout.splitlines()[-1])
    missed = []
    if opened["series"] != devices * SERIES:
        missed.append(f"{opened['series']} series of {devices * SERIES}")
    if opened["rss_mb"] > MEMORY_MAX_MB:
        missed.append(f"{opened['rss_mb']} MB, the target is {MEMORY_MAX_MB}")
    if not small and opened["open_cpu_s"] > OPEN_MAX_S:
        missed.append(f"opened in {opened['open_cpu_s']} s, the target is {OPEN_MAX_S}")
    if not small and snapshot_s * 1e3 > STEP_MAX_MS:
        missed.append(f"a step of the checkpoint takes {snapshot_s * 1e3:.1f} ms, the target is {STEP_MAX_MS}")
    support.finish("storage_schema", began, missed, figures)


if __name__ == "__main__":
    main()
