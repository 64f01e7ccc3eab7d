"""The parts of the benchmark that run in real time: new rows, an idle link, and many sites."""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from bench.harness.link_ends import FIELDS, Figure, Meters, Network, Node, lines, seconds, sleep_until
from bench.harness.measuring import WrongResult
from bench.harness.resources import profiling
from iotdb_cluster.meta.links import LINKS_MAX

ROUND_TRIP_MS = 100
GATEWAYS = 10  # each writes the rows of its devices in one request per second
CLOCK_ERROR_MS = 30_000
WARM_UP_S = 3
POLL_S = 0.05
LAG_S_MAX = 60
DEVICES_PER_SITE = 50


def write_live(edges: Sequence[Node], meters: Meters, duration_s: int, rng: random.Random) -> list[float]:
    """Write the same rows to each edge. Return the time at which the first edge acknowledged each request."""
    acknowledged = []
    for time_ms, began in seconds(duration_s):
        for gateway, body in enumerate(lines(meters.rows([time_ms]), meters.count // GATEWAYS)):
            sleep_until(began + (gateway + rng.random() / 2) / GATEWAYS)
            edges[0].write(body)
            acknowledged.append(time.monotonic())
            for edge in rng.sample(edges[1:], len(edges) - 1):
                edge.write(body)
    return acknowledged


def lags_s(network: Network, site: str, edges: Sequence[Node], meters: Meters, duration_s: int) -> np.ndarray:
    """Write rows, and return for each request the time until a query of the center had its rows."""
    center, where = network.center, f"site = '{site}'"
    edges[0].sql(f"FLUSH LINK {site}")
    expected = center.count("meters", where) + np.arange(1, duration_s * GATEWAYS + 1) * meters.count // GATEWAYS
    deadline = time.monotonic() + duration_s + LAG_S_MAX
    counts, moments = [0], [0.0]
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_live, edges, meters, duration_s, random.Random(duration_s))
        while counts[-1] < expected[-1] and time.monotonic() < deadline:
            time.sleep(POLL_S)
            counts.append(center.count("meters", where))
            moments.append(time.monotonic())
    acknowledged = writing.result()
    if counts[-1] != expected[-1]:
        raise WrongResult(f"the center has {counts[-1]} of {expected[-1]} rows after {LAG_S_MAX} s")
    return np.array(moments)[np.searchsorted(counts, expected)] - acknowledged


def live(options: argparse.Namespace) -> Iterator[Figure]:
    """Write to three edges: with a link at each of two intervals, and without one."""
    meters = Meters(options.devices, options.seed)
    duration_s = options.seconds
    with Network() as network:
        edges = linked, batched, unlinked = [network.edge() for _ in range(3)]
        relays = [network.relay(ROUND_TRIP_MS) for _ in range(2)]
        sites = [network.link(linked, relays[0]), network.link(batched, relays[1], interval_s=60)]
        write_live(edges, meters, WARM_UP_S, random.Random(options.seed))

        def totals() -> np.ndarray:
            for edge, site in zip(edges, sites, strict=False):
                edge.sql(f"FLUSH LINK {site}")
            return np.array([linked.cpu_ms, unlinked.cpu_ms, *(relay.wire_bytes for relay in relays)])

        before = totals()
        with profiling(options.profile, linked.server.pids[0], "live"):
            lags = lags_s(network, sites[0], edges, meters, duration_s)
        linked_ms, unlinked_ms, *sizes = totals() - before
        points = FIELDS * meters.count * duration_s
        yield Figure("median lag, s", np.median(lags))
        yield Figure("p99 lag, s", np.quantile(lags, 0.99), 2)
        yield Figure("edge CPU without a link, ms per s", unlinked_ms / duration_s)
        yield Figure("edge CPU added by a link, %", 100 * (linked_ms / unlinked_ms - 1), 20)
        yield Figure("bytes per point at interval=1s", sizes[0] / points, 1.9)
        yield Figure("bytes per point at interval=60s", sizes[1] / points, 0.7)
        for edge, site in zip(edges, sites, strict=False):
            network.check(edge, site)


def clocks(options: argparse.Namespace) -> Iterator[Figure]:
    """Measure the lag of devices whose clocks are early or late."""
    meters = Meters(options.devices, options.seed)
    meters.offsets_ms = np.random.default_rng(options.seed).integers(-CLOCK_ERROR_MS, CLOCK_ERROR_MS, meters.count)
    with Network() as network:
        edge = network.edge()
        site = network.link(edge, network.relay(ROUND_TRIP_MS))
        write_live([edge], meters, WARM_UP_S, random.Random(options.seed))
        lags = lags_s(network, site, [edge], meters, max(1, options.seconds // 2))
        yield Figure("p99 lag with wrong device clocks, s", np.quantile(lags, 0.99), 2)
        network.check(edge, site)


def idle(options: argparse.Namespace) -> Iterator[Figure]:
    """Measure the traffic of a link without writes, from the end of one request to the end of a later one."""
    with Network() as network:
        edge, relay = network.edge(), network.relay()
        edge.write(*lines(Meters(options.devices, options.seed).rows([0]), options.devices))
        site = network.link(edge, relay)
        edge.sql(f"FLUSH LINK {site}")
        began = time.monotonic()
        first = size = relay.wire_bytes
        cpu_ms = edge.cpu_ms
        elapsed_s = float(options.seconds)
        for _ in seconds(options.seconds + WARM_UP_S):
            if relay.wire_bytes > size:
                size = relay.wire_bytes
                elapsed_s = time.monotonic() - began
        yield Figure("idle link, MB per day", (size - first) / elapsed_s * 86_400 / 1e6, 3)
        yield Figure("CPU of its edge, ms per s", (edge.cpu_ms - cpu_ms) / (time.monotonic() - began))
        network.check(edge, site)


def sites(options: argparse.Namespace) -> Iterator[Figure]:
    """Send a row per second and device from many sites. Several of them are links of one edge."""
    meters = Meters(DEVICES_PER_SITE, options.seed)
    duration_s = max(1, options.seconds // 3)
    with Network() as network:
        center, relay = network.center, network.relay()
        edges = [network.edge() for _ in range(0, options.sites, LINKS_MAX)]
        owners = {network.link(edge, relay): edge for edge in (edges * LINKS_MAX)[: options.sites]}

        def write(count: int) -> None:
            for time_ms, _ in seconds(count):
                (body,) = lines(meters.rows([time_ms]), meters.count)
                for edge in edges:
                    edge.write(body)

        def flush() -> None:
            for site, edge in owners.items():
                edge.sql(f"FLUSH LINK {site}")

        write(1)
        flush()
        write(WARM_UP_S)
        before = center.cpu_ms, relay.requests
        with profiling(options.profile, center.server.pids[0], "sites"):
            write(duration_s)
        used_ms, batches = np.subtract((center.cpu_ms, relay.requests), before)
        flush()
        yield Figure(f"batches per s from {options.sites} sites", batches / duration_s)
        yield Figure("center CPU per batch, ms", used_ms / max(1, batches), 7)
        for site, edge in owners.items():
            network.check(edge, site)
