"""`iotdb top` shows the current activity of all nodes of a cluster on one screen."""

from __future__ import annotations

import json
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any

import click
from rich.live import Live
from rich.text import Text

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.client.tls_options import selected_tls_context, tls_options
from iotdb_cluster.cli.drawing import TerminalConsole
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.histogram import BOUNDS_MS
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.server.exit_codes import DONE

FIRST_INTERVAL_S = 1.0  # between the first two samples
DEVICES_SHOWN = 10


@dataclass(frozen=True, slots=True)
class NodeActivity:
    """One node's row in `iotdb top`. Rates are per second. Latencies are p99, or None if there were no requests."""

    id: int
    node: str
    state: str
    points: float = 0.0
    writes: float = 0.0
    write_ms: float | None = None
    queries: float = 0.0
    query_ms: float | None = None
    failed: float = 0.0
    cpu_percent: float = 0.0
    memory_bytes: float = 0.0
    disk_free_bytes: float = 0.0
    connections: int = 0  # of the client port
    clients: int = 0  # connections of the client, MQTT and PostgreSQL ports


@dataclass(frozen=True, slots=True)
class ClusterSample:
    """One screen of `iotdb top`: the nodes, the health of the groups, and the busiest devices in points per second."""

    nodes: list[NodeActivity]
    groups: int
    leaderless: list[int]
    lag_entries: int
    devices: list[tuple[str, float]]


def quantile_ms(bucket_counts: Sequence[int], quantile: float = 0.99) -> float | None:
    """Return the upper bound of the latency histogram bucket that contains a quantile, or None if all are empty.

    The overflow bucket gives the largest bound.
    """
    remaining = quantile * sum(bucket_counts)
    if not remaining:
        return None
    for bound, count in zip((*BOUNDS_MS, BOUNDS_MS[-1]), bucket_counts, strict=False):
        remaining -= count
        if remaining <= 0:
            return bound
    return BOUNDS_MS[-1]


def _node_activity(current: nodetool.MemberLoad, previous: nodetool.MemberLoad | None) -> NodeActivity:
    """Compute a node's rates from two successive load reports. A node that has restarted shows zeros once."""
    head = (current.id, current.node, current.state)
    new, old = current.figures, {} if previous is None else previous.figures
    seconds = float(new.get("uptime_seconds", 0) - old.get("uptime_seconds", 0))
    if not new or not old or seconds <= 0:
        return NodeActivity(*head)

    def rate(name: str) -> float:
        increase = float(new.get(name, 0) - old.get(name, 0))
        return round(max(0.0, increase) / seconds, 2)

    def p99_ms(operation: str) -> float | None:
        old_counts = () if previous is None else previous.took.get(operation, ())
        return quantile_ms(
            [
                max(0, new_count - old_count)
                for new_count, old_count in zip(current.took.get(operation, ()), old_counts, strict=False)
            ]
        )

    return NodeActivity(
        *head,
        points=rate("points_written_total"),
        writes=rate("writes_total"),
        write_ms=p99_ms("writes"),
        queries=rate("queries_total"),
        query_ms=p99_ms("queries"),
        failed=rate("requests_failed_total"),
        cpu_percent=round(100 * rate("cpu_seconds_total"), 1),
        memory_bytes=new.get("memory_bytes", 0),
        disk_free_bytes=new["disk_free_bytes"],
        connections=int(new["connections"]),
        clients=int(new.get("clients", new["connections"])),  # 0.6.0 reports only the latter
    )


class ClusterSampler:
    """Samples a cluster's counters, and computes rates from the difference to the previous sample."""

    def __init__(self, client: NodetoolClient) -> None:
        self._client = client
        self._previous: dict[int, nodetool.MemberLoad] = {}
        self.forming: object = None  # the JSON of the latest response, if the cluster is being created

    def sample(self) -> ClusterSample:
        load = self._client.send_or_exit(nodetool.GetLoad())
        self.forming = self._client.received if isinstance(load, nodetool.Forming) else None
        groups = self._client.send_or_exit(nodetool.GetGroups())
        busiest = self._client.send_or_exit(nodetool.GetBusiestDevices())
        previous = self._previous
        self._previous = {row.id: row for row in load.nodes} if isinstance(load, nodetool.ClusterLoad) else {}
        present = [row for row in groups.groups if row.group >= 0] if isinstance(groups, nodetool.Groups) else []
        devices = busiest.devices if isinstance(busiest, nodetool.BusiestDevices) else []
        numbers = {row.group for row in present}
        with_leader = {row.group for row in present if row.role == "leader"}
        return ClusterSample(
            nodes=[_node_activity(row, previous.get(number)) for number, row in self._previous.items()],
            groups=len(numbers),
            leaderless=sorted(numbers - with_leader),
            lag_entries=max((row.lag for row in present), default=0),
            devices=[(row.device, row.points_per_s) for row in devices],
        )


# --- as text ----------------------------------------------------------------------------------------------------------


def abbreviate(number: float) -> str:
    """Abbreviate a number, such as 1234567 to 1.23M."""
    for unit, size in (("G", 1e9), ("M", 1e6), ("k", 1e3)):
        if number >= size:
            return f"{number / size:.3g}{unit}" if number < 1000 * size else f"{number / size:.0f}{unit}"
    return f"{number:.3g}"


def _format_bytes(count: float) -> str:
    return f"{count / GIB:.1f}G" if count >= GIB else f"{count / MIB:.0f}M"


def _format_ms(value: float | None) -> str:
    return "" if value is None else f"{value:g}"


_COLUMNS: tuple[tuple[str, int, Callable[[NodeActivity], str]], ...] = (
    ("STATE", -8, lambda row: row.state),
    ("POINTS/S", 9, lambda row: abbreviate(row.points)),
    ("WRITES/S", 9, lambda row: abbreviate(row.writes)),
    ("P99 MS", 7, lambda row: _format_ms(row.write_ms)),
    ("QUERIES/S", 10, lambda row: abbreviate(row.queries)),
    ("P99 MS", 7, lambda row: _format_ms(row.query_ms)),
    ("FAILED/S", 9, lambda row: abbreviate(row.failed)),
    ("CPU %", 6, lambda row: f"{row.cpu_percent:.0f}"),
    ("MEMORY", 7, lambda row: _format_bytes(row.memory_bytes)),
    ("FREE", 7, lambda row: _format_bytes(row.disk_free_bytes)),
    ("CLIENTS", 8, lambda row: str(row.clients)),
)
ORDERS: dict[str, Callable[[NodeActivity], Any]] = {
    "node": lambda row: row.id,
    "points": lambda row: -row.points,
    "queries": lambda row: -row.queries,
    "failed": lambda row: -row.failed,
    "cpu": lambda row: -row.cpu_percent,
    "memory": lambda row: -row.memory_bytes,
    "free": lambda row: row.disk_free_bytes,
}


def format_sample(sample: ClusterSample, order: str) -> list[str]:
    up = [row for row in sample.nodes if row.state != "off"]
    groups = f"{count_of(sample.groups, 'groups')}, largest lag {sample.lag_entries}"
    if sample.leaderless:
        groups = f"WITHOUT A LEADER: {', '.join(map(str, sample.leaderless))} of {groups}"
    lines = [
        f"{len(up)} of {len(sample.nodes)} nodes up; {groups}",
        f"{abbreviate(sum(row.points for row in up))} points/s, {abbreviate(sum(row.queries for row in up))} queries/s",
        "",
    ]
    width = max((len(row.node) for row in sample.nodes), default=0)
    lines.append(f"{'NODE':<{width}} " + "".join(_cell(title, size) for title, size, _ in _COLUMNS))
    for row in sorted(sample.nodes, key=ORDERS[order]):
        cells = [_cell(text(row) if row in up or size < 0 else "", size) for _, size, text in _COLUMNS]
        lines.append(f"{row.node:<{width}} {''.join(cells)}")
    if sample.devices:
        lines += ["", f"{'POINTS/S':>9}  DEVICE"]
        lines += [f"{abbreviate(rate):>9}  {device}" for device, rate in sample.devices[:DEVICES_SHOWN]]
    return [line.rstrip() for line in lines]


def _cell(text: str, size: int) -> str:
    """Pad a table cell to `size` characters: right-aligned, or left-aligned if `size` is negative."""
    return f"{text:<{-size}}" if size < 0 else f"{text:>{size}}"


# --- the command ------------------------------------------------------------------------------------------------------


@contextmanager
def _key_reader() -> Iterator[Callable[[float], str]]:
    """Switch the terminal to single-key input. Yield a function that waits for a key, returning "" on timeout."""
    descriptor = sys.stdin.fileno()
    previous = termios.tcgetattr(descriptor)
    tty.setcbreak(descriptor)
    try:
        yield lambda wait_s: sys.stdin.read(1) if select.select([descriptor], [], [], wait_s)[0] else ""
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, previous)


def _run_display(sampler: ClusterSampler, order: str, interval_s: float) -> None:
    """Refresh the full-screen display until the user presses q or Ctrl-C."""
    orders = list(ORDERS)
    console = TerminalConsole(sys.stdout)
    with _key_reader() as key, Live(console=console, screen=True, auto_refresh=False) as live:
        sample, due = sampler.sample(), time.monotonic() + FIRST_INTERVAL_S
        while True:
            footer = f"q: quit   s: sort by {orders[(orders.index(order) + 1) % len(orders)]} (now: {order})"
            lines = [*format_sample(sample, order), "", footer][: console.height]
            live.update(Text("\n".join(lines), no_wrap=True, overflow="crop"), refresh=True)
            pressed = key(max(0.0, due - time.monotonic()))
            if pressed in ("q", "Q", "\x03", "\x1b"):
                return
            if pressed in ("s", "S"):
                order = orders[(orders.index(order) + 1) % len(orders)]
            if time.monotonic() >= due:
                sample, due = sampler.sample(), time.monotonic() + interval_s


@click.command(context_settings={"help_option_names": ["--help"]})
@click.option("-h", "--host", default="127.0.0.1", show_default=True)
@click.option("-p", "--port", type=int, default=31999, show_default=True, help="The nodetool port of any node.")
@click.option(
    "--interval", type=click.FloatRange(0.2, 60), default=2.0, show_default=True, help="Seconds between updates."
)
@click.option("--sort", type=click.Choice(list(ORDERS)), default="node", show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print one sample as JSON and exit.")
@tls_options
def top(host: str, port: int, interval: float, sort: str, as_json: bool) -> int:
    """Watch a running cluster: rates, latencies, replication lag and the busiest devices.

    Keys: q quits, s sorts by the next column. If the output is not a terminal, one sample is printed.
    """
    sampler = ClusterSampler(NodetoolClient(host, port, selected_tls_context()))
    if not as_json and sys.stdin.isatty() and sys.stdout.isatty():
        _run_display(sampler, sort, interval)
        return DONE
    sampler.sample()
    time.sleep(FIRST_INTERVAL_S)
    sample = sampler.sample()
    if sampler.forming is not None:
        click.echo(json.dumps(sampler.forming) if as_json else "The cluster is being created.")
    else:
        click.echo(json.dumps(asdict(sample)) if as_json else "\n".join(format_sample(sample, sort)))
    return DONE
