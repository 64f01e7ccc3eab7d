"""Measures how a follower that missed many writes catches up from snapshots while writes continue.

Starts three nodes, writes until their memory has levelled off, kills one node, writes --mb MiB of times and values, and
restarts the node. Writes continue at --pace-mb-s until it has caught up. The resident memory of the other nodes is
sampled ten times per second and may exceed its peak before the kill by at most 100 MiB. Runs of up to 200 MiB are too
short for this check. Finally, all rows are counted through every node, and the replicas' digests are compared.

The last line is JSON. Exits with 1 if a check fails or no snapshot was installed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from bench.cluster.writers import CLIENTS, TABLET_BYTES, Writer, write_bytes, wrong_counts
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB, resident_bytes

GROWTH_BYTES_MAX = 100 * MIB
WARM_BYTES = 512 * MIB  # written first, so that memtables and caches reach their steady size
SHORT_WARM_BYTES = 16 * MIB  # for short runs, which do not check memory
SHORT_MB_MAX = 200
KILLED_NODE = 3  # the node that is killed
CAUGHT_UP_S_MAX = 900
LOG_COMPACTION_S_MAX = 60
DIGEST_S_MAX = 1_800
LAG_ENTRIES_MAX = 500  # a lag up to this counts as caught up, since writes continue
SNAPSHOT_DIRECTORY = re.compile(r"group-[0-9]+-[0-9]+-[0-9]+\.[0-9]{20}")


class MemorySampler(threading.Thread):
    """A thread that records the peak resident memory of processes in each phase."""

    def __init__(self, pids: list[int]) -> None:
        super().__init__(daemon=True)
        self._pids = pids
        self.phase = "warm"
        self.peaks: dict[str, dict[int, int]] = {}
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(0.1):
            peaks = self.peaks.setdefault(self.phase, {})
            for pid in self._pids:
                peaks[pid] = max(peaks.get(pid, 0), resident_bytes(pid))

    def growth(self, phase: str) -> int:
        """Return the largest increase of any process's peak memory over the warm-up, in bytes."""
        return max(self.peaks[phase][pid] - self.peaks["warm"][pid] for pid in self._pids)


class CatchUpTrial:
    """One run of the catch-up scenario on a running cluster of three nodes."""

    def __init__(self, cluster: Processes, megabytes: int, pace_mb_s: float) -> None:
        self.cluster = cluster
        self.bytes = megabytes * MIB
        self.short = megabytes <= SHORT_MB_MAX
        self.pause_s = CLIENTS * TABLET_BYTES / (pace_mb_s * MIB)
        live_ports = [port for number, port in enumerate(cluster.ports, 1) if number != KILLED_NODE]
        self.writers = [Writer(number, live_ports) for number in range(CLIENTS)]
        self.memory = MemorySampler([pid for number, pid in enumerate(cluster.pids, 1) if number != KILLED_NODE])
        self.killed_suffix = f":{cluster.ports[KILLED_NODE - 1]}"  # identifies the node in nodetool's output
        self.problems: list[str] = []
        self.seconds: dict[str, float] = {}

    async def run(self) -> None:
        self.memory.start()
        await self._timed("warm", write_bytes(self.writers, SHORT_WARM_BYTES if self.short else WARM_BYTES))
        applied = {row["group"]: row["applied"] for row in self.groups() if row["node"].endswith(self.killed_suffix)}
        await asyncio.to_thread(self.cluster.kill, KILLED_NODE)
        await self._timed("away", write_bytes(self.writers, self.bytes))
        stopped = asyncio.Event()
        writes = [asyncio.create_task(writer.write(0, self.pause_s, stopped)) for writer in self.writers]
        await self._timed("forgetting", self._wait_for_log_compaction(applied))
        await self._timed("catching up", self._catch_up())
        stopped.set()
        await asyncio.gather(*writes)
        self.memory.stopped.set()
        self.memory.join()
        await self._timed("verify", self._verify())

    async def _timed(self, phase: str, work: Awaitable[None]) -> None:
        began = time.monotonic()
        self.memory.phase = phase
        print(f"{phase} ...", file=sys.stderr)
        await work
        self.seconds[phase] = round(time.monotonic() - began, 1)
        print(f"{phase}: {self.seconds[phase]} s", file=sys.stderr)

    async def _wait_for_log_compaction(self, applied: dict[int, int]) -> None:
        """Wait until every leader has compacted its log past the killed node's applied index.

        This takes a while, because a node is not considered down immediately.
        """
        deadline = time.monotonic() + LOG_COMPACTION_S_MAX
        while time.monotonic() < deadline:
            leaders = {
                row["group"]: row["first"] for row in await asyncio.to_thread(self.groups) if row["role"] == "leader"
            }
            if applied and all(leaders.get(group, 0) > index + 1 for group, index in applied.items()):
                return
            await asyncio.sleep(0.5)
        self.problems.append(f"after {LOG_COMPACTION_S_MAX} s the logs still hold what the node lacks")

    def groups(self) -> list[dict[str, Any]]:
        """Return nodetool's row for each replica of a data group."""
        output = self.cluster.nodetool("--json", "groups")
        return [] if output.returncode else [row for row in json.loads(output.stdout)["groups"] if row["group"] > 0]

    async def _catch_up(self) -> None:
        self.cluster.launch(KILLED_NODE)
        deadline = time.monotonic() + CAUGHT_UP_S_MAX
        while time.monotonic() < deadline:
            await asyncio.sleep(0.5)
            lag = await asyncio.to_thread(self.lag)
            if lag is not None and lag <= LAG_ENTRIES_MAX:
                return
        self.problems.append(f"node {KILLED_NODE} has not caught up within {CAUGHT_UP_S_MAX} s: {lag} entries behind")

    def lag(self) -> int | None:
        """Return the restarted node's largest lag in log entries, or None until it reports all its groups."""
        rows = self.groups()
        applied_by_group = {row["group"]: row["applied"] for row in rows if row["node"].endswith(self.killed_suffix)}
        committed = {group: max(row["commit"] for row in rows if row["group"] == group) for group in applied_by_group}
        if len(applied_by_group) < len(self.cluster.ports):
            return None
        return max(committed[group] - applied for group, applied in applied_by_group.items())

    async def _verify(self) -> None:
        for port in self.cluster.ports:
            self.problems += await wrong_counts(self.writers, port)
        output = await asyncio.to_thread(self.cluster.nodetool, "--json", "digest", timeout_s=DIGEST_S_MAX)
        groups = json.loads(output.stdout)["groups"] if output.stdout else []
        for row in groups:
            if not row["equal"] or len(row["digests"]) != len(self.cluster.ports):
                self.problems.append(f"group {row['group']}: digests {row['digests']}")
        if not groups:
            self.problems.append(f"no digests: {output.stderr}")
        if not self.installed_snapshots():
            self.problems.append("no snapshot was installed")
        for writer in self.writers:
            writer.close()

    def installed_snapshots(self) -> int:
        """Count the replicas of the restarted node that were installed from a snapshot."""
        names = self.cluster.member(KILLED_NODE).directory.rglob("group-*")
        return sum(bool(SNAPSHOT_DIRECTORY.fullmatch(path.name)) for path in names)

    def figures(self) -> dict[str, Any]:
        growth = {
            phase: self.memory.growth(phase) // MIB for phase in self.memory.peaks if phase not in ("warm", "verify")
        }
        if max(growth.values()) * MIB > GROWTH_BYTES_MAX and not self.short:
            self.problems.append(f"a node's memory grew by {growth} MiB")
        return {
            "mb": self.bytes // MIB,
            "rss_warm_mb": max(self.memory.peaks["warm"].values()) // MIB,
            "growth_mb": growth,
            "snapshots": self.installed_snapshots(),
            "phases_s": self.seconds,
            "tablets": sum(writer.acknowledged for writer in self.writers),
            "errors": {error: count for writer in self.writers for error, count in writer.errors.items()},
            "problems": len(self.problems),
            "examples": self.problems[:5],
            "ok": not self.problems,
        }


def run(cluster: Processes, megabytes: int, pace_mb_s: float) -> dict[str, Any]:
    """Run the catch-up scenario on a running cluster, and return its figures, including `ok`."""
    trial = CatchUpTrial(cluster, megabytes, pace_mb_s)
    asyncio.run(trial.run())
    return trial.figures()


def keys(megabytes: int) -> dict[str, Any]:
    """Return settings that limit the log to half of the written data, so that catching up needs snapshots."""
    return {"log_bytes_max": min(1024, megabytes // 2) * MIB}


def main() -> int:

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=2048, help="MiB that are written while the node is away")
    parser.add_argument(
        "--pace-mb-s", type=float, default=4.0, help="MiB a second that are written while it catches up"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="leave the data and logs where they are")
    parser.add_argument("--directory", default=None, help="where the data go; default: below the system's /tmp")
    options = parser.parse_args()
    print(
        f"three nodes; one is down while {options.mb} MiB are written, then catches up by snapshots; about "
        f"{1 + options.mb // 300} minutes, at most {CAUGHT_UP_S_MAX // 60 + options.mb // 100} minutes",
        file=sys.stderr,
    )
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="catch-up-", dir=options.directory))
    with Processes(directory, **keys(options.mb)) as cluster:
        figures = run(cluster, options.mb, options.pace_mb_s)
        if not figures["ok"]:
            print(cluster.tails(), file=sys.stderr)
    return finish_run("catch-up", directory, figures, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
