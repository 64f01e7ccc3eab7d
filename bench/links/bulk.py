"""The parts of the benchmark that move many rows: a backfill, an outage, and loads of several shapes."""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec
import numpy as np
import pyarrow as pa

from bench.harness.encoding import tags_and_fields
from bench.harness.http import metrics
from bench.harness.link_ends import FIELDS, Figure, Meters, Network, Node, lines, now_ms, seconds
from bench.harness.measuring import WrongResult, settle
from bench.harness.resources import profiling
from bench.links.live import LAG_S_MAX, POLL_S, ROUND_TRIP_MS
from bench.links.shapes import DAY, DataSet
from iotdb_cluster.data.checkpoints import load_newest
from iotdb_cluster.runtime.world import RealFileSystem

ROWS_PER_WRITE = 300_000
LINES_PER_REQUEST = 5_000
OUTAGE_MS = 21 * DAY
OUTAGE_STEP_MS = 30 * 60_000  # between the rows of a device, so that the trackers have as many ranges as they can hold
OUTAGE_DELETES = 300
SELECTION_KB = 0.2  # for the record of what one delete has selected
RECONNECTIONS = 3
CUT_S = 7  # long enough for the pause between attempts to reach its limit
FIRST_ROWS = 800  # they create a table at both ends, with all of its columns


def _load(edge: Node, meters: Meters, times_ms: np.ndarray) -> None:
    step = max(1, ROWS_PER_WRITE // meters.count)
    for first in range(0, len(times_ms), step):
        edge.client.write({"meters": meters.rows(times_ms[first : first + step])})


def backfill(options: argparse.Namespace) -> Iterator[Figure]:
    """Link an edge that has history, and then verify it. The center's CPU time includes flushing the rows."""
    meters = Meters(options.devices, options.seed)
    times_ms = now_ms() - 1_000 * np.arange(int(30_000 * options.scale), 0, -1)
    points = FIELDS * meters.count * len(times_ms)
    with Network() as network:
        edge, center, relay = network.edge(), network.center, network.relay()
        _load(edge, meters, times_ms)
        site = network.add_site()
        for node in (edge, center):
            node.sql("SELECT 1")  # loads the libraries of table queries

        def totals() -> np.ndarray:
            for node in (edge, center):
                node.sql("FLUSH")
            settle([*edge.server.pids, *center.server.pids], 1)
            return np.array([edge.cpu_ms, center.cpu_ms, relay.wire_bytes])

        before = totals()
        with profiling(options.profile, edge.server.pids[0], "backfill"):
            edge.sql(f"FLUSH LINK {network.link(edge, relay, site=site)}")
        copy = totals() - before
        for end, used_ms in zip(("edge", "center"), copy, strict=False):
            yield Figure(f"backfill, million points per {end} CPU s", points / used_ms / 1e3, least=1.5)
        yield Figure("backfill, bytes per point", copy[2] / points)
        before = totals()
        with profiling(options.profile, edge.server.pids[0], "verification"):
            verdicts = edge.sql(f"VERIFY LINK {site}")
        verification = np.array([edge.cpu_ms, center.cpu_ms, relay.wire_bytes]) - before
        if (verdicts["result"].tolist(), FIELDS * verdicts["rows"].sum()) != ([b"EQUAL"], points):
            raise WrongResult(f"VERIFY LINK returned {verdicts}")
        for end, used_ms in zip(("edge", "center"), verification, strict=False):
            yield Figure(f"verification, million points per {end} CPU s", points / used_ms / 1e3, least=10)
        yield Figure("verification, % of a copy's bytes", 100 * verification[2] / copy[2], 1)
        network.check(edge, site)


def _tracker_bytes(edge: Node) -> int:
    """Return the largest size of the link trackers in the checkpoint of a data group."""
    directories = {path.parent for path in edge.member.directory.rglob("state-*.ckpt")}
    heads = [checkpoint[0] for path in directories if (checkpoint := load_newest(RealFileSystem(), str(path)))]
    if not (sizes := [len(msgspec.json.encode(head["links"])) for head in heads if "links" in head]):
        raise WrongResult("no checkpoint of the edge has a tracker")
    return max(sizes)


def _resumption_s(network: Network, edge: Node, meters: Meters) -> float:
    """Write a row per second, and return the time until the center has one of them."""
    began = time.monotonic()
    first_ms = now_ms()
    for time_ms, second in seconds(LAG_S_MAX):
        edge.write(*lines(meters.rows([time_ms]), meters.count))
        while time.monotonic() < second + 1:
            if network.center.count("meters", f"time >= {first_ms}"):
                return time.monotonic() - began
            time.sleep(POLL_S)
    raise WrongResult(f"no new row arrived within {LAG_S_MAX} s of a reconnection")


def outage(options: argparse.Namespace) -> Iterator[Figure]:
    """Write and delete rows of three weeks while the link is cut, and reconnect it several times."""
    rng = random.Random(options.seed)
    meters = Meters(options.devices, options.seed)
    with Network() as network:
        edge, unlinked, relay = network.edge(), network.edge(), network.relay(ROUND_TRIP_MS)
        site = network.link(edge, relay)
        edge.sql(f"FLUSH LINK {site}")
        relay.cut()
        times_ms = np.arange(now_ms() - OUTAGE_MS, now_ms() - DAY // 24, OUTAGE_STEP_MS)
        deleted = rng.sample(times_ms.tolist(), OUTAGE_DELETES if options.is_full else 3)
        for node in (edge, unlinked):
            _load(node, Meters(options.devices, options.seed), times_ms)
            for time_ms in deleted:
                node.sql(f"DELETE FROM meters WHERE time = {time_ms}")
            node.sql("FLUSH")
            settle(node.server.pids, 2)
        yield Figure("state per table and group, KB", _tracker_bytes(edge) / 1e3, 32 + SELECTION_KB * len(deleted))
        pinned = [metrics(node.member)["iotdb_log_pinned_bytes"] for node in (edge, unlinked)]
        yield Figure("log retained for the link, MB", max(0, pinned[0] - pinned[1]) / 1e6, 1)
        delays_s = []
        for _ in range(RECONNECTIONS if options.is_full else 1):
            relay.cut()
            time.sleep(rng.uniform(1, 1.5) * min(CUT_S, options.seconds))
            relay.is_cut = False
            delays_s.append(_resumption_s(network, edge, meters))
        yield Figure("new rows resume after a reconnection, s", max(delays_s), 5)
        relay.delay_s = 0
        edge.sql(f"FLUSH LINK {site}")
        network.check(edge, site)


def shapes(options: argparse.Namespace) -> Iterator[Figure]:
    """Load each table of `shapes.py` into an edge with a link and into one without, request by request."""
    with Network() as network:
        edges = linked, _ = network.edge(), network.edge()
        relay = network.relay()
        site = network.link(linked, relay)

        def load(chunks: Iterable[pa.Table], table: str) -> np.ndarray:
            before = [*(edge.cpu_ms for edge in edges), relay.wire_bytes]
            points = 0
            for rows in chunks:
                points += sum(len(rows) - rows[name].null_count for name in tags_and_fields(rows)[1])
                for body in lines(rows, LINES_PER_REQUEST, table):
                    for edge in edges:
                        edge.write(body)
            linked.sql(f"FLUSH LINK {site}")
            for edge in edges:
                edge.sql("FLUSH")
            settle([pid for edge in edges for pid in edge.server.pids], 1)
            return np.subtract([*(edge.cpu_ms for edge in edges), relay.wire_bytes], before) / points

        for name in options.shapes:
            chunks = DataSet(name, options.scale, seed=options.seed).chunks()
            first = next(chunks)
            # The first comparison of a new table has a fixed cost, which a fraction of the rows would overstate.
            load([first[:FIRST_ROWS]], name)
            with profiling(options.profile, linked.server.pids[0], name):
                linked_ms, unlinked_ms, size = load(chain([first[FIRST_ROWS:]], chunks), name)
            yield Figure(f"{name}: loading, ns per point", 1e6 * unlinked_ms)
            yield Figure(f"{name}: edge CPU added by a link, %", 100 * (linked_ms / unlinked_ms - 1), 30)
            yield Figure(f"{name}: bytes per point", size)
            network.check(linked, site, name)
            for node in (*edges, network.center):
                node.sql(f"DROP TABLE {name}")
