"""Measures how long writes wait when a node of a real cluster under load is killed or suspended.

    python -m tests.cluster.failover --trials 100 --pause-s 60 --seed 1

starts three nodes on ports and data of their own, with writers for every data group through every node. Then

* `trials` times the leader of a data group is killed (-9) and started again. *Resumed* is the time from the kill until
  each writer of that group through a living node has been acknowledged a write that it began after the kill (or that
  waited for the failover). Writes of groups led elsewhere are measured in the same window, without the restart;
* a node is killed, and later stopped (SIGSTOP), for `pause-s`: the p99 of the groups that it does not lead is compared
  with that of as long a time before.

Finally every acknowledged point is read through every node, and the replicas' digests are compared. The last line of
output is a JSON object, and the exit code is 0 only if every limit below holds and nothing is missing.

With `--hosts` there are three hosts of two nodes, each host on its own loopback address. Each trial kills both nodes of
the next host, and measures the time until every writer on the other hosts has a write acknowledged again.
"""

import argparse
import asyncio
import json
import os
import random
import signal
import struct
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from bench.harness.thrift import SUCCESS_CODES_0_12, THRIFT, AsyncSession
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, LoopbackNode
from tests.support import processes
from tests.support.processes import Processes

RESUMED_S_MAX, RESUMED_P95_S_MAX = 4.0, 2.0
ELSEWHERE_P999_MS_MAX = 300.0
P99_RATIO_MAX = 2.0
P99_FLOOR_MS = 20.0  # a lower p99 can double from noise on a busy machine
WINDOW_S = 4.5  # after a kill, until the node is started again
SETTLE_S = 1.0
BALANCED_S_MAX = 60.0
GAP_S = 0.03  # between two calls of a writer
WRITERS_A_GROUP_AND_NODE = 2
CALL_S_MAX = 30.0
DOUBLE = 4
PROBLEMS_SHOWN = 12
SLOW_S = 2.0  # slower calls are listed in the report
SLOW_SHOWN = 12
HOSTS, NODES_PER_HOST, REPLICAS = 3, 2, 3
HOST_RESUMED_S_MAX = 3.0
HOST_PAUSE_S = 12.0  # between two trials, so that a restarted host leads groups again
IN_FLIGHT_S = 0.2  # a response within this time of a kill may have been decided before it


@dataclass(frozen=True, slots=True)
class Call:
    """One write, with its group, node, monotonic start and end times, and error."""

    group: int
    node: int
    began: float
    ended: float
    error: str


@dataclass(eq=False)
class Writer:
    """Writes single rows to a device of one group through one node, and continues after any failure."""

    device: str
    group: int
    node: int
    port: int
    calls: list[Call] = field(default_factory=list)
    acknowledged: list[int] = field(default_factory=list)
    connection: Any = None

    async def run(self, stopped: asyncio.Event) -> None:
        row = 0
        while not stopped.is_set():
            row += 1
            began = time.monotonic()
            try:
                async with asyncio.timeout(CALL_S_MAX):
                    error = await self._write(row)
            except (OSError, EOFError, TimeoutError) as failed:
                error = repr(failed)
                self.close()
            if error:
                await asyncio.sleep(0.05)
            else:
                self.acknowledged.append(row)
            self.calls.append(Call(self.group, self.node, began, time.monotonic(), error))
            await asyncio.sleep(GAP_S)
        self.close()

    async def _write(self, row: int) -> str:
        if self.connection is None:
            self.connection = await AsyncSession.open(self.port)
        values = struct.pack(">bd", DOUBLE, float(row))
        request = THRIFT.TSInsertRecordReq(self.connection.id, self.device, ["v"], values, row)
        status = await self.connection.call("insertRecord", request)
        return "" if status.code in SUCCESS_CODES_0_12 else f"{status.code}: {status.message}"

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()
            self.connection = None


class FailoverTrial:
    """Writers on a running cluster, with methods to fail nodes and measure the effect."""

    def __init__(self, cluster: Processes, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.writers: list[Writer] = []
        self.problems: list[str] = []
        self.resumed: list[float] = []
        self.elsewhere: list[float] = []
        self.leader_of_meta_killed = 0
        self.began = time.monotonic()
        self.events: list[tuple[float, str]] = []
        self._node_by_address = {
            f"127.0.0.1:{member.meta_port}:{member.data_port}:{member.client_port}": member.number
            for member in cluster.members
        }

    async def prepare(self) -> None:
        """Find a database stored in each data group, and create writers for it."""
        connection = await AsyncSession.open(self.cluster.ports[0])
        wanted = set(self._node_by_address.values())
        for number in range(100):
            path = f"root.failover{number}"
            status = await connection.call("setStorageGroup", connection.id, path)
            if status.code not in SUCCESS_CODES_0_12:
                raise RuntimeError(f"{path}: {status.message}")
            response = json.loads(self._tool("--json", "partition", "-path", path, "-st", "0", "-et", "1"))
            group = self._node_by_address[response["partitions"][0][2][0]]
            if group in wanted:
                wanted.remove(group)
                self._make_writers(path, group)
            if not wanted:
                connection.close()
                return
        raise RuntimeError(f"no database is in the data groups {sorted(wanted)}")

    def _make_writers(self, path: str, group: int) -> None:
        for node, port in enumerate(self.cluster.ports, 1):
            for number in range(WRITERS_A_GROUP_AND_NODE):
                self.writers.append(Writer(f"{path}.n{node}w{number}", group, node, port))

    def _tool(self, *words: str, node: int = 1) -> str:
        run = self.cluster.nodetool(*words, node=node)
        if not run.stdout:
            raise RuntimeError(f"nodetool {' '.join(words)}: {run.stderr}")
        return str(run.stdout)

    async def leaders(self) -> dict[int, int]:
        """Wait until every group has a leader, and return the leading node by group."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            rows = json.loads(await asyncio.to_thread(self._tool, "--json", "groups"))["groups"]
            led = {row["group"]: self._node_by_address[row["node"]] for row in rows if row["role"] == "leader"}
            if len(led) == len(self._node_by_address) + 1 and all(row["group"] >= 0 for row in rows):
                return led
            await asyncio.sleep(0.1)
        raise RuntimeError("the groups have no leaders after 30 s")

    async def _spread_leaders(self) -> dict[int, int]:
        """Wait until each node leads a data group, and return the leading node by group."""
        deadline = time.monotonic() + BALANCED_S_MAX
        while time.monotonic() < deadline:
            led = await self.leaders()
            if {node for group, node in led.items() if group} == set(self._node_by_address.values()):
                return led
            await asyncio.sleep(0.5)
        raise RuntimeError(f"after {BALANCED_S_MAX:g} s the leaders are not spread over the nodes: {led}")

    # --- what is done -------------------------------------------------------------------------------------------------

    async def kill_a_leader(self) -> None:
        led = await self.leaders()
        group = self.random.choice(sorted(set(led) - {0}))
        victim = led[group]
        self.leader_of_meta_killed += led[0] == victim
        instant = time.monotonic()
        self._note(f"kill {victim}, leaders {led}")
        await asyncio.to_thread(self.cluster.kill, victim)
        await asyncio.sleep(WINDOW_S)
        end = time.monotonic()
        for other in (other for other, leader in led.items() if other and leader == victim):
            self.resumed.append(self._resumed(other, victim, instant, end))
        for call in self._calls(victim, instant, end):
            if led[call.group] != victim:
                self.elsewhere.append(call.ended - call.began)
        await self._restart(victim)
        await asyncio.sleep(SETTLE_S)

    async def _restart(self, node: int) -> None:
        self._note(f"start {node}")
        self.cluster.launch(node)
        await asyncio.to_thread(self.cluster.wait)
        self._note(f"{node} serves")

    def _note(self, event: str) -> None:
        self.events.append((time.monotonic() - self.began, event))

    def slow(self) -> list[str]:
        """Describe the slowest calls, each with the events around it."""
        written = [call for writer in self.writers for call in writer.calls if not call.error]
        slow = [call for call in written if call.ended - call.began > SLOW_S]
        return [self._describe(call) for call in sorted(slow, key=lambda call: call.began - call.ended)[:SLOW_SHOWN]]

    def _describe(self, call: Call) -> str:
        low, high = call.began - self.began, call.ended - self.began
        events = [f"{instant:.1f} {event}" for instant, event in self.events if low - WINDOW_S < instant < high + 1]
        return f"{low:.1f} to {high:.1f} group {call.group} node {call.node}; {'; '.join(events)}"

    async def absence(self, how: str, pause_s: float) -> dict[str, Any]:
        """Kill or suspend a node, and compare the p99 latency of the groups that it does not lead before and after."""
        led = await self._spread_leaders()
        victim = self.random.choice(sorted({node for group, node in led.items() if group}))
        began = time.monotonic()
        await asyncio.sleep(pause_s)
        instant = time.monotonic()
        pid = self.cluster.pid(victim)
        os.kill(pid, signal.SIGKILL if how == "kill" else signal.SIGSTOP)
        await asyncio.sleep(pause_s)
        end = time.monotonic()
        if how == "kill":
            await self._restart(victim)
        else:
            os.kill(pid, signal.SIGCONT)
        others = {group for group, node in led.items() if group and node != victim}
        before = [c.ended - c.began for c in self._calls(victim, began, instant) if c.group in others]
        during = [c.ended - c.began for c in self._calls(victim, instant, end) if c.group in others]
        if not before or not during:
            raise RuntimeError(f"no group is led by another node than {victim}: {led}")
        low, high = (float(np.percentile(times, 99)) * 1000 for times in (before, during))
        await asyncio.sleep(SETTLE_S)
        return {
            "p99_before_ms": round(low, 1),
            "p99_during_ms": round(high, 1),
            "ratio": round(high / low, 2),
            "max_during_ms": round(max(during) * 1000, 1),
            "calls": len(during),
            "ok": high <= max(P99_RATIO_MAX * low, P99_FLOOR_MS),
        }

    def _calls(self, victim: int, low: float, high: float) -> Iterator[Call]:
        """Yield the calls through other nodes that overlap this interval, and record failed ones as problems."""
        for writer in self.writers:
            if writer.node == victim:
                continue
            for call in reversed(writer.calls):
                if call.ended < low:
                    break
                if call.began <= high:
                    if call.error:
                        self.problems.append(f"a write of group {call.group} through node {call.node}: {call.error}")
                    yield call

    def _resumed(self, group: int, victim: int, killed: float, end: float) -> float:
        """Return the seconds from the kill until all of the group's writers on surviving nodes resumed."""
        longest = 0.0
        for writer in self.writers:
            if writer.group != group or writer.node == victim:
                continue
            # A call in flight during the kill counts, unless its response followed immediately.
            after = [c.ended for c in writer.calls if not c.error and (c.began > killed or c.ended > killed + 0.2)]
            longest = max(longest, (min(after) if after else end) - killed)
        return longest

    # --- what must hold -----------------------------------------------------------------------------------------------

    async def verify(self) -> None:
        for port in self.cluster.ports:
            connection = await AsyncSession.open(port)
            for writer in self.writers:
                response = await connection.query(f"SELECT count(v) FROM {writer.device}")
                count = int.from_bytes(response.queryDataSet.valueList[0], "big") if response.queryDataSet else 0
                if response.status.code != 200 or count < len(writer.acknowledged):
                    self.problems.append(
                        f"port {port}: {writer.device} has {count} points, {len(writer.acknowledged)} were acknowledged"
                    )
            connection.close()
        for row in json.loads(self._tool("--json", "digest"))["groups"]:
            if not row["equal"] or len(row["digests"]) != len(self._node_by_address):
                self.problems.append(f"group {row['group']}: digests {row['digests']}")
        self.problems += self.cluster.complaints()

    def figures(self) -> dict[str, Any]:
        resumed, elsewhere = self.resumed or [0.0], self.elsewhere or [0.0]
        p95, p999 = float(np.percentile(resumed, 95)), float(np.percentile(elsewhere, 99.9)) * 1000
        return {
            "failovers": len(self.resumed),
            "with_the_meta_leader": self.leader_of_meta_killed,
            "resumed_s": {"p50": _quantile(resumed, 50), "p95": round(p95, 3), "max": round(max(resumed), 3)},
            "within_2_s": sum(seconds <= RESUMED_P95_S_MAX for seconds in resumed),
            "elsewhere_ms": {
                "calls": len(self.elsewhere),
                "p50": _quantile(elsewhere, 50, 1000),
                "p99": _quantile(elsewhere, 99, 1000),
                "p99.9": round(p999, 1),
                "max": round(max(elsewhere) * 1000, 1),
            },
            "ok": p95 <= RESUMED_P95_S_MAX and max(resumed) <= RESUMED_S_MAX and p999 <= ELSEWHERE_P999_MS_MAX,
        }


def _quantile(values: Iterable[float], percent: float, scale: float = 1) -> float:
    return round(float(np.percentile(list(values), percent)) * scale, 3)


async def run(cluster: Processes, trials: int, pause_s: float, seed: int) -> dict[str, Any]:
    """Run all trials on a running cluster, and return the measurements with `ok` and `problems`."""
    trial = FailoverTrial(cluster, seed)
    await trial.prepare()
    stopped = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for writer in trial.writers:
            tasks.create_task(writer.run(stopped))
        try:
            await asyncio.sleep(2 * SETTLE_S)
            for number in range(trials):
                await trial.kill_a_leader()
                print(f"trial {number + 1} of {trials}: resumed after {trial.resumed[-1]:.2f} s", file=sys.stderr)
            absences = {how: await trial.absence(how, pause_s) for how in ("kill", "stop")} if pause_s else {}
        finally:
            stopped.set()
    await trial.verify()
    figures = {**trial.figures(), **{f"absent_{how}": absence for how, absence in absences.items()}}
    ok = figures["ok"] and all(absence["ok"] for absence in absences.values()) and not trial.problems
    calls = sum(len(writer.calls) for writer in trial.writers)
    examples = list(dict.fromkeys(trial.problems))[:PROBLEMS_SHOWN]
    shown = {"problems": len(trial.problems), "examples": examples, "slow": trial.slow()}
    return {**figures, "calls": calls, **shown, "ok": ok}


# --- whole hosts ------------------------------------------------------------------------------------------------------


def address_of(member: LoopbackNode) -> str:
    host = f"127.0.0.{(member.number - 1) // NODES_PER_HOST + 1}"
    return f"{host}:{member.meta_port}:{member.data_port}:{member.client_port}"


class _SeveralAddresses(LoopbackCluster):
    def launch(self, member: LoopbackNode, join_seeds: Sequence[str] = ()) -> None:
        self.keys["cluster_rpc_ip"] = address_of(member).partition(":")[0]
        self.keys["seed_nodes"] = ",".join(map(address_of, self.members))
        super().launch(member, join_seeds)


def three_hosts(directory: Path) -> Processes:
    """Return the cluster, not started yet. Clients reach all nodes at 127.0.0.1."""
    cluster = Processes(directory, HOSTS * NODES_PER_HOST)
    offset, cluster.loopback = cluster.loopback.offset, _SeveralAddresses(directory, processes.KEYS)
    cluster.loopback.configure(HOSTS * NODES_PER_HOST, REPLICAS, offset)
    return cluster


class HostTrial(FailoverTrial):
    def __init__(self, cluster: Processes, seed: int) -> None:
        super().__init__(cluster, seed)
        self._node_by_address = {address_of(member): member.number for member in cluster.members}

    def _make_writers(self, path: str, group: int) -> None:
        for host in range(HOSTS):
            node = host * NODES_PER_HOST + self.random.randint(1, NODES_PER_HOST)
            self.writers.append(Writer(f"{path}.h{host}", group, node, self.cluster.ports[node - 1]))

    async def kill_host(self, host: int) -> None:
        victims = range(host * NODES_PER_HOST + 1, (host + 1) * NODES_PER_HOST + 1)
        await self.leaders()
        await self._until_written(self.writers, time.monotonic())
        pids, killed = [self.cluster.pid(node) for node in victims], time.monotonic()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        survivors = [writer for writer in self.writers if writer.node not in victims]
        self.resumed.append(await self._until_written(survivors, killed + IN_FLIGHT_S) - killed)
        failed = [call for writer in survivors for call in writer.calls if call.error and call.began > killed]
        self.problems += [f"a write of group {call.group} through node {call.node}: {call.error}" for call in failed]
        for node in victims:
            await asyncio.to_thread(self.cluster.kill, node)
        self.cluster.launch(*victims)
        await asyncio.to_thread(self.cluster.wait)

    async def _until_written(self, writers: Sequence[Writer], since: float) -> float:
        """Return the time by which each of these writers had a write acknowledged after `since`."""
        async with asyncio.timeout(2 * CALL_S_MAX):
            while True:
                ends = [[c.ended for c in writer.calls if c.ended > since and not c.error] for writer in writers]
                if all(ends):
                    return max(map(min, ends))
                await asyncio.sleep(0.1)

    async def verify(self) -> None:
        for port in self.cluster.ports[::NODES_PER_HOST]:
            connection = await AsyncSession.open(port)
            for writer in self.writers:
                for _, run in groupby(enumerate(writer.acknowledged), lambda item: item[1] - item[0]):
                    rows = [row for _, row in run]
                    where = f"{writer.device} WHERE time >= {rows[0]} AND time <= {rows[-1]}"
                    result = (await connection.query(f"SELECT count(v) FROM {where}")).queryDataSet
                    count = int.from_bytes(result.valueList[0], "big") if result else 0
                    if count != len(rows):
                        self.problems.append(f"port {port}: {count} of {len(rows)} acknowledged points in {where}")
            connection.close()
        for row in json.loads(self._tool("--json", "digest"))["groups"]:
            if not row["equal"] or len(row["digests"]) != REPLICAS:
                self.problems.append(f"group {row['group']}: digests {row['digests']}")
        self.problems += self.cluster.complaints()


async def run_hosts(cluster: Processes, trials: int, seed: int, pause_s: float = 0) -> dict[str, Any]:
    """Kill hosts in turn, `pause_s` apart, and return the results."""
    trial, stopped = HostTrial(cluster, seed), asyncio.Event()
    await trial.prepare()
    async with asyncio.TaskGroup() as tasks:
        for writer in trial.writers:
            tasks.create_task(writer.run(stopped))
        try:
            for number in range(trials):
                await asyncio.sleep(pause_s)
                await trial.kill_host(number % HOSTS)
        finally:
            stopped.set()
    await trial.verify()
    return {
        "resumed_s": [round(seconds, 3) for seconds in trial.resumed],
        "acknowledged": sum(len(writer.acknowledged) for writer in trial.writers),
        "problems": trial.problems[:PROBLEMS_SHOWN],
        "ok": not trial.problems and max(trial.resumed) <= HOST_RESUMED_S_MAX,
    }


def main() -> int:

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=100)
    parser.add_argument("--pause-s", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="leave the data and logs where they are")
    parser.add_argument("--hosts", action="store_true", help="kill whole hosts of a cluster of six nodes")
    options = parser.parse_args()
    began, directory = time.monotonic(), Path(tempfile.mkdtemp(prefix="failover-"))
    if options.hosts:
        with three_hosts(directory) as cluster:
            figures = asyncio.run(run_hosts(cluster, options.trials, options.seed, HOST_PAUSE_S))
        return processes.finish_run("failover", directory, figures, seed=options.seed, began=began, keep=options.keep)
    minutes = (options.trials * (WINDOW_S + SETTLE_S + 4) + options.pause_s * 4 + 30) / 60
    print(
        f"three nodes; {options.trials} times the leader of a group is killed, then a node is away for "
        f"{options.pause_s:g} s, twice; about {minutes:.0f} minutes",
        file=sys.stderr,
    )
    with Processes(directory) as cluster:
        figures = asyncio.run(run(cluster, options.trials, options.pause_s, options.seed))
        if not figures["ok"]:
            print(cluster.tails(), file=sys.stderr)
    return processes.finish_run("failover", directory, figures, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
