"""The part in which four old nodes go through a restart, an absence, a backup and a join, under writes."""

from __future__ import annotations

import sys
import threading
import time
from argparse import Namespace
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bench.harness.measuring import Figures
from bench.years.builder import Builder
from bench.years.history import DATABASE, line, meter_name, table_name
from bench.years.installation import RETRY_S, TIMEOUT_S, Installation, expect, now_ms, retry
from iotdb_cluster.common import nodetool
from iotdb_cluster.meta import META_GROUP

NODES = 4
RESTARTED_NODE = 2
WRITE_PAUSE_S = 0.5
WRITE_TIMEOUT_S = 120
JOIN_TIMEOUT_S = 7_200
ELECTIONS_PER_LEADERSHIP = 2  # a node that stops hands each of its groups over, and may get it back


class _Writer:
    """Writes a numbered row to every table again and again, and repeats a request that fails."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._first_ms = now_ms()
        self.has_ended = threading.Event()
        self.pause_s = WRITE_PAUSE_S
        self.acknowledged = 0
        self.failures = 0

    def run(self) -> None:
        installation = self._installation
        while not self.has_ended.wait(self.pause_s):
            number = self.acknowledged
            tables = range(installation.history.tables)
            lines = "".join(line(table, meter_name(0), f"kw={number}", self._first_ms + number) for table in tables)
            self.failures += retry(partial(installation.write, lines), WRITE_TIMEOUT_S)
            installation.latest_values[meter_name(0)] = number
            self.acknowledged += 1

    def check(self) -> None:
        """Check that every table has all acknowledged rows."""
        expected = [[self.acknowledged, sum(range(self.acknowledged))]]
        for table in map(table_name, range(self._installation.history.tables)):
            sql = f"SELECT count(*), sum(kw) FROM {DATABASE}.{table} WHERE time >= {self._first_ms}"
            expect(f"the new rows of {table} and their sum", self._installation.query(sql), expected)


def _wait_until(condition: Callable[[], bool], failure: str) -> None:
    end = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError(f"{failure} after {TIMEOUT_S} s")
        time.sleep(RETRY_S)


class _Steps:
    """The steps of the scenario. Each returns the number of elections that it needs."""

    def __init__(self, installation: Installation, writer: _Writer, options: Namespace) -> None:
        self._installation = installation
        self._processes = installation.processes
        self._writer = writer
        self._options = options

    def _stop(self, node: int) -> tuple[int, set[int]]:
        """Stop a node. Return the elections that this needs, and the data groups of its replicas."""
        member = self._processes.member(node)
        replicas = [replica for replica in self._installation.replicas() if replica.node == member.seed]
        self._processes.loopback.stop([member], quietly=True)
        leaderships = sum(replica.role == "leader" for replica in replicas)
        return ELECTIONS_PER_LEADERSHIP * leaderships, {replica.group for replica in replicas} - {META_GROUP}

    def _start(self, node: int) -> None:
        self._processes.launch(node)
        self._processes.wait_for(node)
        retry(partial(self._installation.http, "/caught-up", node=node))

    def restart(self) -> int:
        elections, _ = self._stop(RESTARTED_NODE)
        self._start(RESTARTED_NODE)
        return elections

    def _receiver_of_writes(self) -> int:
        """Return the last node of a data group that the writer reaches. Which groups it does depends on the date."""
        before = {(replica.group, replica.node): replica.commit for replica in self._installation.replicas()}
        enough = self._writer.acknowledged + 3
        _wait_until(lambda: self._writer.acknowledged >= enough, "the writes have stopped")
        replicas = [replica for replica in self._installation.replicas() if replica.group != META_GROUP]
        busiest = max(replicas, key=lambda replica: replica.commit - before.get((replica.group, replica.node), 0))
        seeds = {replica.node for replica in replicas if replica.group == busiest.group}
        return max(node for node in range(1, NODES + 1) if self._processes.member(node).seed in seeds)

    def absence(self) -> int:
        """Keep a node away until a leader has discarded entries that it lacks, so that it needs a snapshot."""
        installation = self._installation
        absent = self._receiver_of_writes()
        elections, groups = self._stop(absent)
        commits = {replica.group: replica.commit for replica in installation.replicas() if replica.role == "leader"}
        enough = self._writer.acknowledged + 2 * self._options.log_entries
        self._writer.pause_s = 0
        _wait_until(lambda: self._writer.acknowledged >= enough, "the writes have not ended")
        self._writer.pause_s = WRITE_PAUSE_S

        def needs_snapshot() -> bool:
            leaders = (replica for replica in installation.replicas() if replica.role == "leader")
            missed = groups & commits.keys()
            return any(leader.group in missed and leader.first > commits[leader.group] + 1 for leader in leaders)

        _wait_until(needs_snapshot, "no leader has shortened its log")
        self._start(absent)
        return elections

    def backup(self) -> int:
        self._installation.back_up()
        return 0

    def join(self) -> int:
        self._processes.add(JOIN_TIMEOUT_S)
        return 0


STEPS = {"restart": _Steps.restart, "return": _Steps.absence, "backup": _Steps.backup, "join": _Steps.join}


def _wait_for_headers(installation: Installation) -> None:
    """Wait until each data group is led by its header, so that the next step is not blamed for those elections."""

    def headers_lead() -> bool:
        addresses = {node.id: node.address for node in installation.nodetool(nodetool.GetRing()).nodes}
        leaders = {replica.group: replica.node for replica in installation.replicas() if replica.role == "leader"}
        return addresses.items() <= leaders.items()

    _wait_until(headers_lead, "a data group is not led by its header")


def scenario(builder: Builder, options: Namespace) -> Figures:
    """Measure the duration, the elections, the failed writes and the peak memory of each step."""
    figures = {}
    history = builder.with_shards(options.scenario_shards, NODES)
    with builder.running(history, max_persist_raft_log_number_on_disk=options.log_entries) as installation:
        writer = _Writer(installation)
        steps = _Steps(installation, writer, options)
        _wait_for_headers(installation)
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(writer.run)
            try:
                for name in options.steps:
                    figures[name] = _measure_step(installation, writer, partial(STEPS[name], steps))
                    print(f"{name}: {figures[name]}", file=sys.stderr, flush=True)
                    if writing.done():
                        break
            finally:
                writer.has_ended.set()
            writing.result()
        writer.check()
    return figures


def _measure_step(installation: Installation, writer: _Writer, step: Callable[[], int]) -> Figures:
    shards = installation.shards_per_node()
    earlier_peak_mib = installation.memory_mib(peak=True)  # a node that stops forgets its peak
    terms = installation.terms()
    acknowledged = writer.acknowledged
    failures = writer.failures
    began = time.monotonic()
    needed_elections = step()
    _wait_for_headers(installation)
    return {
        "shards": shards,
        "elapsed_s": time.monotonic() - began,
        "elections": installation.elections_since(terms),
        "needed_elections": needed_elections,
        "writes": writer.acknowledged - acknowledged,
        "failed_writes": writer.failures - failures,
        "peak_mib": max(earlier_peak_mib, installation.memory_mib(peak=True)),
    }
