"""`iotdb top` shows the current activity of all nodes of a cluster on one screen."""

from __future__ import annotations

import json
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any, TypeAlias

import click
from rich.console import Console
from rich.live import Live
from rich.text import Text

from iotdb_cluster.cli.client.admin_client import Asker
from iotdb_cluster.cli.client.tls_options import tls_options, wanted_tls
from iotdb_cluster.common.histogram import BOUNDS_MS
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.server.exit_codes import DONE

FIRST_S = 1.0  # between the first two samples
DEVICES_SHOWN = 10
_Loads: TypeAlias = Mapping[int, dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Row:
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
    connections: int = 0


@dataclass(frozen=True, slots=True)
class Look:
    """One screen of `iotdb top`: the nodes, the health of the groups, and the busiest devices in points per second."""

    nodes: list[Row]
    groups: int
    leaderless: list[int]
    lag_entries: int
    devices: list[tuple[str, float]]


def quantile_ms(took: Sequence[int], part: float = 0.99) -> float | None:
    """Return the upper bound of the latency histogram bucket that contains a quantile, or None if all are empty.

    The overflow bucket gives the largest bound.
    """
    left = part * sum(took)
    if not left:
        return None
    for bound, count in zip((*BOUNDS_MS, BOUNDS_MS[-1]), took, strict=False):
        left -= count
        if left <= 0:
            return bound
    return BOUNDS_MS[-1]


def _row(now: Mapping[str, Any], before: Mapping[str, Any] | None) -> Row:
    """Compute a node's rates from two successive load reports. A node that has restarted shows zeros once."""
    head = (now["id"], now["node"], now["state"])
    new, old = now["figures"], {} if before is None else before["figures"]
    seconds = float(new.get("uptime_seconds", 0) - old.get("uptime_seconds", 0))
    if not new or not old or seconds <= 0:
        return Row(*head)

    def rate(name: str) -> float:
        grown = float(new.get(name, 0) - old.get(name, 0))
        return round(max(0.0, grown) / seconds, 2)

    def slowest_ms(what: str) -> float | None:
        then = () if before is None else before["took"].get(what, ())
        return quantile_ms([max(0, here - there) for here, there in zip(now["took"].get(what, ()), then, strict=False)])

    return Row(
        *head,
        points=rate("points_written_total"),
        writes=rate("writes_total"),
        write_ms=slowest_ms("writes"),
        queries=rate("queries_total"),
        query_ms=slowest_ms("queries"),
        failed=rate("requests_failed_total"),
        cpu_percent=round(100 * rate("cpu_seconds_total"), 1),
        memory_bytes=new.get("memory_bytes", 0),
        disk_free_bytes=new["disk_free_bytes"],
        connections=int(new["connections"]),
    )


class Watch:
    """Samples a cluster's counters, and computes rates from the difference to the previous sample."""

    def __init__(self, asker: Asker) -> None:
        self._asker = asker
        self._before: _Loads = {}
        self.forming: dict[str, Any] | None = None

    def look(self) -> Look:
        answer = self._asker("load")
        self.forming = answer if answer.get("forming") else None
        now = {row["id"]: row for row in answer.get("nodes", [])}
        before, self._before = self._before, now
        groups = self._asker("groups").get("groups", [])
        present = [row for row in groups if row["group"] >= 0]
        numbers = {row["group"] for row in present}
        led = {row["group"] for row in present if row["role"] == "leader"}
        return Look(
            nodes=[_row(row, before.get(number)) for number, row in now.items()],
            groups=len(numbers),
            leaderless=sorted(numbers - led),
            lag_entries=max((row["lag"] for row in present), default=0),
            devices=[(device, rate) for device, rate in self._asker("hottest").get("devices", [])],
        )


# --- as text ----------------------------------------------------------------------------------------------------------


def short(number: float) -> str:
    """Abbreviate a number, such as 1234567 to 1.23M."""
    for unit, size in (("G", 1e9), ("M", 1e6), ("k", 1e3)):
        if number >= size:
            return f"{number / size:.3g}{unit}" if number < 1000 * size else f"{number / size:.0f}{unit}"
    return f"{number:.3g}"


def _size(count: float) -> str:
    return f"{count / GIB:.1f}G" if count >= GIB else f"{count / MIB:.0f}M"


def _ms(value: float | None) -> str:
    return "" if value is None else f"{value:g}"


_COLUMNS: tuple[tuple[str, int, Callable[[Row], str]], ...] = (
    ("STATE", -8, lambda row: row.state),
    ("POINTS/S", 9, lambda row: short(row.points)),
    ("WRITES/S", 9, lambda row: short(row.writes)),
    ("P99 MS", 7, lambda row: _ms(row.write_ms)),
    ("QUERIES/S", 10, lambda row: short(row.queries)),
    ("P99 MS", 7, lambda row: _ms(row.query_ms)),
    ("FAILED/S", 9, lambda row: short(row.failed)),
    ("CPU %", 6, lambda row: f"{row.cpu_percent:.0f}"),
    ("MEMORY", 7, lambda row: _size(row.memory_bytes)),
    ("FREE", 7, lambda row: _size(row.disk_free_bytes)),
    ("CLIENTS", 8, lambda row: str(row.connections)),
)
ORDERS: dict[str, Callable[[Row], Any]] = {
    "node": lambda row: row.id,
    "points": lambda row: -row.points,
    "queries": lambda row: -row.queries,
    "failed": lambda row: -row.failed,
    "cpu": lambda row: -row.cpu_percent,
    "memory": lambda row: -row.memory_bytes,
    "free": lambda row: row.disk_free_bytes,
}


def lines_of(look: Look, order: str) -> list[str]:
    up = [row for row in look.nodes if row.state != "off"]
    groups = f"{look.groups} groups, largest lag {look.lag_entries}"
    if look.leaderless:
        groups = f"WITHOUT A LEADER: {', '.join(map(str, look.leaderless))} of {groups}"
    lines = [
        f"{len(up)} of {len(look.nodes)} nodes up; {groups}",
        f"{short(sum(row.points for row in up))} points/s, {short(sum(row.queries for row in up))} queries/s",
        "",
    ]
    width = max((len(row.node) for row in look.nodes), default=0)
    lines.append(f"{'NODE':<{width}} " + "".join(_cell(title, size) for title, size, _ in _COLUMNS))
    for row in sorted(look.nodes, key=ORDERS[order]):
        cells = [_cell(text(row) if row in up or size < 0 else "", size) for _, size, text in _COLUMNS]
        lines.append(f"{row.node:<{width}} {''.join(cells)}")
    if look.devices:
        lines += ["", f"{'POINTS/S':>9}  DEVICE"]
        lines += [f"{short(rate):>9}  {device}" for device, rate in look.devices[:DEVICES_SHOWN]]
    return [line.rstrip() for line in lines]


def _cell(text: str, size: int) -> str:
    """Pad a table cell to `size` characters: right-aligned, or left-aligned if `size` is negative."""
    return f"{text:<{-size}}" if size < 0 else f"{text:>{size}}"


def _as_json(look: Look) -> str:
    nodes = [{field.name: getattr(row, field.name) for field in fields(row)} for row in look.nodes]
    rest = {field.name: getattr(look, field.name) for field in fields(look) if field.name != "nodes"}
    return json.dumps({"nodes": nodes, **rest})


# --- the command ------------------------------------------------------------------------------------------------------


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Switch the terminal to single-key input. Yield a function that waits for a key, returning "" on timeout."""
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    tty.setcbreak(descriptor)
    try:
        yield lambda wait_s: sys.stdin.read(1) if select.select([descriptor], [], [], wait_s)[0] else ""
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def _show(watch: Watch, order: str, interval_s: float) -> None:
    """Refresh the full-screen display until the user presses q or Ctrl-C."""
    orders = list(ORDERS)
    console = Console(highlight=False)
    with _keys() as key, Live(console=console, screen=True, auto_refresh=False) as live:
        look, due = watch.look(), time.monotonic() + FIRST_S
        while True:
            footer = f"q: quit   s: sort by {orders[(orders.index(order) + 1) % len(orders)]} (now: {order})"
            lines = [*lines_of(look, order), "", footer][: console.height]
            live.update(Text("\n".join(lines), no_wrap=True, overflow="crop"), refresh=True)
            pressed = key(max(0.0, due - time.monotonic()))
            if pressed in ("q", "Q", "\x03", "\x1b"):
                return
            if pressed in ("s", "S"):
                order = orders[(orders.index(order) + 1) % len(orders)]
            if time.monotonic() >= due:
                look, due = watch.look(), time.monotonic() + interval_s


@click.command(context_settings={"help_option_names": ["--help"]})
@click.option("-h", "--host", default="127.0.0.1", show_default=True)
@click.option("-p", "--port", type=int, default=31999, show_default=True, help="The nodetool port of any node.")
@click.option("--interval", type=click.FloatRange(0.2, 60), default=2.0, show_default=True, help="Seconds.")
@click.option("--sort", type=click.Choice(list(ORDERS)), default="node", show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print one sample as JSON and exit.")
@tls_options
def top(host: str, port: int, interval: float, sort: str, as_json: bool) -> int:
    """Watch a running cluster: rates, latencies, replication lag and the busiest devices.

    Keys: q quits, s sorts by the next column. If the output is not a terminal, one sample is printed.
    """
    watch = Watch(Asker(host, port, as_json, wanted_tls()))
    if not as_json and sys.stdin.isatty() and sys.stdout.isatty():
        _show(watch, sort, interval)
        return DONE
    watch.look()
    time.sleep(FIRST_S)
    look = watch.look()
    if watch.forming is not None:
        click.echo(json.dumps(watch.forming) if as_json else "The cluster is being created.")
    else:
        click.echo(_as_json(look) if as_json else "\n".join(lines_of(look, sort)))
    return DONE
