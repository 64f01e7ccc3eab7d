"""The cost of grants by tag, and a restart under devices that each have their own account.

`cost` compares the node's CPU time for a limited user with that for an unlimited one, whose queries have the same
condition in WHERE. The two alternate, and the median of the rounds' ratios counts. `secrets` creates accounts and
connects their MQTT devices after a restart. `passwords` does that with chosen passwords for a sample, and `previous`
does the same on 0.7.0. `restart` kills a node while the devices publish, and checks every reading.
"""

import argparse
import asyncio
import base64
import csv
import http.client
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from statistics import median

import numpy as np

from bench.harness.launcher import export, this_server
from bench.harness.mqtt import CONNACK, RECONNECT_S, RESPONSE_S_MAX, packet, string
from bench.harness.peers import free_port
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import THRIFT, Session

QUERY_RATIO_MAX = 1.2
WRITE_RATIO_MAX = 1.1
ACCOUNT_RATIO_MAX = 0.05  # of the CPU time per account of the previous release
LOGIN_S_MAX = 2
PREVIOUS_COMMIT = "2b7c3579"
SITES = 20
UNITS = 1_000  # of each site
ROUND_MS = 30  # of CPU time, for one user and case
READINGS = 3  # of each device that is restarted: one before the kill, one during it, and one afterwards
START_MS = 1_735_689_600_000
WRONG_LOGIN = b"\x20\x02\x00\x05"
PUBACK = b"\x40\x02\x00\x01"
CONDITIONS = {"by_site": "site IN ('s00', 's01')", "by_unit": "unit = 'u0007'"}
QUERIES = {
    "one device": "SELECT time, v FROM rooms WHERE site = 's00' AND unit = 'u0007'{}",
    "latest values": "SELECT site, unit, last(v) FROM rooms WHERE time > 0{} GROUP BY 1, 2",
    "hourly means": "SELECT date_bin(1h, time), avg(v) FROM rooms WHERE time > 0{} GROUP BY 1",
    "row filter": "SELECT count(*) FROM rooms WHERE v * v > 9{}",
}
SETUP = (
    "SET SQL_DIALECT = TABLE",
    "CREATE DATABASE cold",
    "CREATE TABLE cold.rooms (site TAG, unit TAG, v DOUBLE)",
    "CREATE MQTT RULE rooms TOPIC 'cold/{site}/{unit}' INTO cold.rooms WITH (time='t', time_unit='ms')",
    "CREATE ROLE devices",
    "GRANT INSERT ON cold.rooms WHERE unit = current_user TO ROLE devices",
)
Request = Callable[[], object]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def mqtt_login(user: str, password: str = "root") -> bytes:
    return packet(0x10, string("MQTT") + b"\x04\xc2\0\0" + string(user) + string(user) + string(password))


def mqtt_reading(unit: str, time_ms: int, value: int) -> bytes:
    return packet(0x32, string(f"cold/s00/{unit}") + b'\0\x01{"t":%d,"v":%d}' % (time_ms, value))


class User(ExitStack):
    """A user's connections. Each write has the next of the shared `times`."""

    def __init__(self, cluster: Processes, mqtt_port: int, name: str, times: Iterator[int]) -> None:
        super().__init__()
        self._times = times
        self.session = self.enter_context(closing(Session(cluster.ports[0], user=name)))
        self.session.execute(SETUP[0])
        self.session.execute("USE cold")
        self._http = self.enter_context(closing(http.client.HTTPConnection("127.0.0.1", cluster.member(1).web_port)))
        self._headers = {"Authorization": "Basic " + base64.b64encode(f"{name}:root".encode()).decode()}
        self._mqtt = self.enter_context(socket.create_connection(("127.0.0.1", mqtt_port)))
        self._mqtt.sendall(mqtt_login(name))
        assert self._mqtt.recv(4, socket.MSG_WAITALL) == CONNACK

    def tablet(self, rows: int, site: int = 0) -> None:
        tags = (b"\0\0\0\3s%02d" % site) * rows + b"".join(b"\0\0\0\5u%04d" % unit for unit in range(rows))
        cells = tags + np.arange(rows, dtype=">f8").tobytes(), next(self._times).to_bytes(8) * rows
        request = THRIFT.TSInsertTabletReq(self.session.id, "rooms", ["site", "unit", "v"], *cells, [11, 11, 4], rows)
        request.writeToTable = True
        request.columnCategories = [0, 0, 1]
        self.session.call("insertTablet", request)

    def lines(self, rows: int) -> None:
        time_ms = next(self._times)
        body = b"".join(b"rooms,site=s00,unit=u%04d v=1.5 %d\n" % (unit, time_ms) for unit in range(rows))
        self._http.request("POST", "/write?db=cold&precision=ms", body, self._headers)
        assert not (error := self._http.getresponse().read()), error

    def messages(self, rows: int) -> None:
        time_ms = next(self._times)
        self._mqtt.sendall(b"".join(mqtt_reading(f"u{unit:04}", time_ms, 1) for unit in range(rows)))
        assert self._mqtt.recv(4 * rows, socket.MSG_WAITALL) == PUBACK * rows


def compare(label: str, pid: int, requests: tuple[Request, Request], rounds: int, ratio_max: float) -> float:
    """Print the CPU time of a plain request and of its variant, and return their ratio."""

    def cost_ms(request: Request, repeats: int) -> float:
        before = cpu_ms(pid)
        for _ in range(repeats):
            request()
        return (cpu_ms(pid) - before) / repeats

    repeats = max(1, round(ROUND_MS / min(cost_ms(request, 2) for request in requests * 2)))
    costs: tuple[list[float], list[float]] = [], []
    for number in range(rounds):
        for side in number % 2, 1 - number % 2:
            costs[side].append(cost_ms(requests[side], repeats))
    ratio = round(median(variant / plain for plain, variant in zip(*costs, strict=True)), 2)
    print_row(label, *map(median, costs), ratio, missed=ratio > ratio_max)
    return ratio


def measure_cost(cluster: Processes, root: Session, mqtt_port: int, options: argparse.Namespace) -> dict[str, float]:
    (pid,) = cluster.pids
    times = count(START_MS, 10_000)
    query_ratios = []
    write_ratios = []
    with ExitStack() as stack:
        users = {}
        for name, condition in {"unlimited": "", **CONDITIONS}.items():
            root.execute(f"CREATE USER {name} 'root'")
            root.execute(f"GRANT SELECT, INSERT ON DATABASE cold {condition and 'WHERE'} {condition} TO USER {name}")
            users[name] = stack.enter_context(User(cluster, mqtt_port, name, times))
        unlimited = users["unlimited"]
        for site in [*range(SITES)] * 10:
            unlimited.tablet(UNITS, site)
        root.execute("FLUSH")
        print_heading("CPU ms per request", "unlimited", "limited", "ratio")
        for name, condition in CONDITIONS.items():
            for label, query in QUERIES.items():
                explicit = partial(unlimited.session.execute, query.format(f" AND {condition}"))
                implicit = partial(users[name].session.execute, query.format(""))
                assert len(explicit()) == len(implicit()) > 0, query
                query_ratios.append(
                    compare(f"{label}, {name}", pid, (explicit, implicit), options.rounds, QUERY_RATIO_MAX)
                )
        for write, most in (User.tablet, UNITS), (User.lines, UNITS), (User.messages, 100):
            for rows in 1, most:
                writes = partial(write, unlimited, rows), partial(write, users["by_site"], rows)
                write_ratios.append(compare(f"{write.__name__}, {rows}", pid, writes, options.rounds, WRITE_RATIO_MAX))
    is_cheap = max(query_ratios) <= QUERY_RATIO_MAX and max(write_ratios) <= WRITE_RATIO_MAX
    return {"ok": is_cheap, "query_ratio_max": max(query_ratios), "write_ratio_max": max(write_ratios)}


async def connect_device(number: int, port: int) -> Streams:
    """Connect from the device's own loopback address, because a node treats the clients at one address as a group."""
    return await asyncio.open_connection("127.0.0.1", port, local_addr=(str(IPv4Address("127.1.0.1") + number), 0))


async def run_device(
    number: int,
    password: str,
    port: int,
    connected: asyncio.Barrier,
    killed: asyncio.Event,
) -> None:
    """Publish each reading until it is acknowledged."""
    name = f"unit{number}"
    sent = 0
    while sent < READINGS:
        try:
            reader, writer = await connect_device(number, port)
            with closing(writer):
                writer.write(mqtt_login(name, password))
                if await asyncio.wait_for(reader.readexactly(4), RESPONSE_S_MAX) != CONNACK:
                    raise ConnectionRefusedError
                while sent < READINGS:
                    writer.write(mqtt_reading(name, START_MS + sent, READINGS * number + sent))
                    assert await reader.readexactly(4) == PUBACK
                    sent += 1
                    await (connected if sent == 1 else killed).wait()
        except OSError, asyncio.IncompleteReadError:
            await asyncio.sleep(RECONNECT_S)


def login_seconds(port: int) -> float:
    """Return the duration of a login of the administrator."""
    began = time.monotonic()
    Session(port, timeout_s=3_600).close()
    return time.monotonic() - began


async def until_listening(port: int) -> None:
    """Wait until a node checks the logins of MQTT clients, without making it cache any password."""
    while True:
        with suppress(OSError, asyncio.IncompleteReadError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                writer.write(mqtt_login("nobody"))
                if await reader.readexactly(4) == WRONG_LOGIN:
                    return
        await asyncio.sleep(0.1)


async def log_device_in(number: int, password: str, port: int, connections: ExitStack) -> Streams:
    while True:
        with suppress(OSError, asyncio.IncompleteReadError):
            reader, writer = await connect_device(number, port)
            connections.callback(writer.close)
            writer.write(mqtt_login(f"unit{number}", password))
            assert await reader.readexactly(4) == CONNACK
            return reader, writer
        await asyncio.sleep(RECONNECT_S)


async def reconnect(cluster: Processes, port: int, passwords: list[str], senders: int) -> dict[str, float]:
    """Restart the node, and return the cost of connecting all devices at once, and of the first reading of some."""
    cluster.kill(1)
    cluster.launch(1)
    await asyncio.wait_for(until_listening(port), RESPONSE_S_MAX)
    started_ms = cpu_ms(*cluster.pids)
    began = time.monotonic()
    with ExitStack() as connections:
        logins = [asyncio.create_task(log_device_in(*login, port, connections)) for login in enumerate(passwords)]
        devices = asyncio.gather(*logins)

        # The administrator's first login comes in their midst, and needs a hash.
        await logins[0]
        waits_s: list[float] = []
        while not (waits_s and devices.done()):
            waits_s.append(await asyncio.to_thread(login_seconds, cluster.ports[0]))
            await asyncio.wait([devices], timeout=0.5)
        connected_ms = cpu_ms(*cluster.pids)
        seconds = time.monotonic() - began

        streams = devices.result()[:senders]
        for number, (_, writer) in enumerate(streams):
            writer.write(mqtt_reading(f"unit{number}", START_MS, number))
        for reader, _ in streams:
            assert await reader.readexactly(4) == PUBACK
        return {
            "reconnect_ms": (connected_ms - started_ms) / len(passwords),
            "reading_ms": (cpu_ms(*cluster.pids) - connected_ms) / len(streams),
            "start_cpu_s": started_ms / 1000,
            "seconds": seconds,
            "login_s": max(waits_s),
        }


def create_with_secrets(cluster: Processes, accounts: int) -> list[str]:
    output = cluster.directory / "secrets.csv"
    arguments = ["accounts", "create", "-", "--role=devices", f"--output={output}", f"--port={cluster.ports[0]}"]
    names = "\n".join(f"unit{number}" for number in range(accounts))
    subprocess.run([sys.executable, "-m", "iotdb_cluster", *arguments], input=names, text=True, check=True)
    with output.open() as file:
        return [row["secret"] for row in csv.DictReader(file)]


def create_with_passwords(root: Session, accounts: int) -> list[str]:
    for number in range(accounts):
        root.execute(f"CREATE USER unit{number} 'root'")  # each hash has its own salt
        root.execute(f"GRANT ROLE devices TO unit{number}")
    return ["root"] * accounts


def measure_logins(
    cluster: Processes, root: Session, mqtt_port: int, options: argparse.Namespace, *, has_secrets: bool
) -> dict[str, float]:
    def node_and_command_ms() -> float:
        return cpu_ms(*cluster.pids) + 1000 * sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    accounts = options.accounts if has_secrets else min(options.sample, options.accounts)
    before_ms = node_and_command_ms()
    passwords = create_with_secrets(cluster, accounts) if has_secrets else create_with_passwords(root, accounts)
    figures = {"create_ms": (node_and_command_ms() - before_ms) / accounts}
    figures |= asyncio.run(asyncio.wait_for(reconnect(cluster, mqtt_port, passwords, options.sample), 300 + accounts))
    print_heading("CPU ms per account", "create", "reconnect", "reading", "start CPU s", "seconds", "root login s")
    print_row(f"{accounts:,} {'secrets' if has_secrets else 'passwords'}", *figures.values())
    return {"ok": True, "accounts": accounts} | {name: round(value, 2) for name, value in figures.items()}


async def restart_under_devices(cluster: Processes, port: int, secrets: list[str]) -> float:
    """Return the seconds from the node's new start until all devices have delivered their readings."""
    connected = asyncio.Barrier(len(secrets) + 1)
    killed = asyncio.Event()
    async with asyncio.timeout(300 + 2 * len(secrets)), asyncio.TaskGroup() as devices:
        for number, secret in enumerate(secrets):
            devices.create_task(run_device(number, secret, port, connected, killed))
        await connected.wait()
        await asyncio.sleep(0.05)  # some of the second readings are under way
        cluster.kill(1)
        killed.set()
        began = time.monotonic()
        cluster.launch(1)
    return time.monotonic() - began


def measure_restart(
    cluster: Processes, _root: Session, mqtt_port: int, options: argparse.Namespace
) -> dict[str, float]:
    seconds = asyncio.run(restart_under_devices(cluster, mqtt_port, create_with_secrets(cluster, options.accounts)))
    (pid,) = cluster.pids
    figures = {"seconds": seconds, "cpu_s": cpu_ms(pid) / 1000, "peak_mb": memory_mb(pid, peak=True)}
    with closing(Session(cluster.ports[0])) as session:
        session.execute(SETUP[0])
        expected = f"{READINGS} * CAST(substr(unit, 5) AS INT64) + CAST(time AS INT64) - {START_MS}"
        _, stored = session.execute(f"SELECT v FROM cold.rooms WHERE v = {expected}").decode()
        missing = READINGS * options.accounts - len(stored["v"])
    print_heading("restart", "seconds", "CPU seconds", "peak MB", "missing")
    print_row(f"{options.accounts:,} accounts", *figures.values(), missing, missed=bool(missing))
    return {"ok": not missing, "accounts": options.accounts} | {
        name: round(value, 1) for name, value in figures.items()
    }


def check_targets(results: dict[str, dict[str, float]]) -> None:
    """Add the ratios to the previous release, and fail the parts that miss a target."""
    for part in results.keys() & {"secrets", "passwords"}:
        results[part]["ok"] = results[part]["ok"] and results[part]["login_s"] <= LOGIN_S_MAX
    if results.keys() >= {"secrets", "previous"}:
        here = results["secrets"]
        for step in "create", "reconnect":
            ratio = here[f"{step}_ratio"] = round(here[f"{step}_ms"] / results["previous"][f"{step}_ms"], 4)
            here["ok"] = here["ok"] and ratio <= ACCOUNT_RATIO_MAX


PARTS: dict[str, Callable[[Processes, Session, int, argparse.Namespace], dict[str, float]]] = {
    "cost": measure_cost,
    "restart": measure_restart,
    "secrets": partial(measure_logins, has_secrets=True),
    "passwords": partial(measure_logins, has_secrets=False),
    "previous": partial(measure_logins, has_secrets=False),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--accounts", type=int, default=10_000)
    parser.add_argument("--sample", type=int, default=1_000, help="accounts with chosen passwords")
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    began = time.monotonic()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results = {}
    for part in options.parts:
        port = free_port()
        keys = {"enable_mqtt_service": "true", "mqtt_port": port, "mqtt_max_connections": max(10_000, options.accounts)}
        with (
            tempfile.TemporaryDirectory() as scratch,
            this_server(
                1, None, export(PREVIOUS_COMMIT, scratch) if part == "previous" else None, node_memory_mb=1_024, **keys
            ) as server,
            closing(Session(server.ports[0])) as root,
        ):
            assert server.cluster is not None
            for statement in SETUP:
                root.execute(statement)
            results[part] = PARTS[part](server.cluster, root, port, options)
    check_targets(results)
    return print_result("bench-grants", began, {"ok": all(result["ok"] for result in results.values()), **results})


if __name__ == "__main__":
    sys.exit(main())
