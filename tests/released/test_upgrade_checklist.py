"""A center and its edge are upgraded by the checklist under writes, and lose no row, message or snapshot."""

import csv
import io
import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from bench.harness.link_ends import now_ms
from bench.harness.processes import run_tool
from bench.harness.relay import Relay
from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE, ROOT, assert_equal_replicas, extract
from tests.support.commands import run_iotdb
from tests.support.http_calls import HttpCaller
from tests.support.message_sinks import WebhookSink
from tests.support.processes import Processes
from tests.support.write_interfaces import until

pytestmark = pytest.mark.slow

PATIENCE_S = 120
TICK_S = 0.5
EPISODE_TICKS = 30  # long enough for a message to name the episode while it is open
LIMIT, WARM, COLD = 4, 9, 1
# The release keeps the episodes of the first, and computes those of the second again.
ALERTS = {"warm": f"temp > {LIMIT}", "running": "temp > max_temp AND fan > 0"}
CENTER = f"""
    CREATE DATABASE cold; USE cold;
    CREATE TABLE rooms (unit TAG, max_temp ATTRIBUTE, temp DOUBLE, fan DOUBLE);
    CREATE TABLE vats (vat TAG, ph DOUBLE);
    INSERT INTO vats VALUES (1, 'v1', 6.5), (2, 'v2', 6.75);
    CREATE RECEIVER shift URL '{{url}}';
    {"; ".join(f"CREATE ALERT {name} ON rooms WHEN {condition} NOTIFY shift" for name, condition in ALERTS.items())};
    CREATE SCREEN wall CHARTS ('database=cold&table=rooms&field=temp&last=1d');
    CREATE USER north_gw 'north-secret-1'; CREATE SITE north USER north_gw INTO DATABASE fleet
"""
EDGE = """
    CREATE DATABASE plant; CREATE TABLE plant.meters (meter TAG, kw DOUBLE);
    CREATE LINK center FOR DATABASE plant TO 'http://127.0.0.1:{port}' USER north_gw PASSWORD 'north-secret-1'
    WITH (interval=1s)
"""


def sql(cluster: Processes, statements: str) -> list[dict[str, str]]:
    """Run statements, of which at most one has a result, and return its rows."""
    options = ["--tables", "--format", "csv", "--numbers", "--stop-on-error"]
    run = run_iotdb("sql", "-p", cluster.ports[0], *options, "-e", statements)
    assert run.returncode == 0, run.stdout + run.stderr
    return list(csv.DictReader(io.StringIO(run.stdout)))


def command(tree: Path, cluster: Processes, name: str, *words: object) -> str:
    """Run `iotdb doctor` or `iotdb nodetool` of a source tree, which must succeed, and return its output."""
    arguments = "-p", cluster.member(1).nodetool_port, *words
    run = run_tool(name, *map(str, arguments), timeout_s=PATIENCE_S, tree=tree)
    # `doctor` exits with 2 for the default password, and for a repository on the nodes' disk.
    assert run.returncode in ((0, 2) if name == "doctor" else (0,)), run.stdout + run.stderr
    return run.stdout


class Devices:
    """Writes to the center and to the edge. At each tick, a new room becomes warm, and an earlier one cold again."""

    def __init__(self, center: Processes, edge: Processes) -> None:
        self.rooms: list[tuple[int, str, float]] = []
        self.meters: list[tuple[int, float]] = []
        self.ticks = 0
        self._center, self._edge = center, edge

    @contextmanager
    def writing(self) -> Iterator[None]:
        stopped = threading.Event()

        def run() -> None:
            while not stopped.wait(TICK_S):
                self._write(now_ms(), self.ticks)
                self.ticks += 1

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(run)
            try:
                yield
            finally:
                stopped.set()
                writer.result()

    def _write(self, time_ms: int, tick: int) -> None:
        rooms = [(time_ms, f"u{tick}", WARM)]
        if tick >= EPISODE_TICKS:
            rooms.append((time_ms, f"u{tick - EPISODE_TICKS}", COLD))
        values = ", ".join(f"({at}, '{unit}', '{LIMIT}', {temp}, 1)" for at, unit, temp in rooms)
        self._insert(self._center, f"INSERT INTO cold.rooms VALUES {values}")
        self.rooms += rooms
        self._insert(self._edge, f"INSERT INTO plant.meters VALUES ({time_ms}, 'm1', {tick})")
        self.meters.append((time_ms, tick))

    def _insert(self, cluster: Processes, statement: str) -> None:
        """Send a statement to one node after another, until one acknowledges it."""
        deadline, attempt = time.monotonic() + PATIENCE_S, self.ticks
        while True:
            attempt += 1
            member = cluster.members[attempt % len(cluster.members)]
            try:
                with closing(HttpCaller(member.web_port)) as caller:
                    status, response = caller.call("POST", "/rest/table/v1/nonQuery", json.dumps({"sql": statement}))
            except OSError as error:  # the node is being upgraded
                status, response = 503, error
            if status != 503:
                assert (status, response["code"]) == (200, 200), response
                return
            assert time.monotonic() < deadline, response
            time.sleep(0.05)


def stored_rooms(center: Processes, database: str) -> list[tuple[int, str, float]]:
    rows = sql(center, f"SELECT time, unit, temp FROM {database}.rooms ORDER BY time, temp DESC")
    return [(int(row["time"]), row["unit"], float(row["temp"])) for row in rows]


def reported(webhook: WebhookSink) -> dict[tuple[str, str], list[list[str]]]:
    """Return the states that a webhook has been told of each episode, by alert and unit. Repetitions are left out."""
    states = defaultdict[tuple[str, str], dict[str, dict[str, None]]](dict)
    for message in list(webhook.bodies):
        for episode in message.get("episodes", []):
            by_id = states[message["alert"], episode["tags"]["unit"]]
            by_id.setdefault(episode["id"], {})[episode["state"]] = None
    return {key: [list(told) for told in by_id.values()] for key, by_id in states.items()}


def check_messages(webhook: WebhookSink, ticks: int) -> None:
    """Check that each alert has reported one episode for each room, and has brought it to its present state."""
    expected = {
        (f"cold.{alert}", f"u{tick}"): ["ended" if tick < ticks - EPISODE_TICKS else "open"]
        for alert in ALERTS
        for tick in range(ticks)
    }

    def last_states() -> dict[tuple[str, str], list[str]]:
        return {key: [told[-1] for told in episodes] for key, episodes in reported(webhook).items()}

    until(lambda: last_states() == expected, PATIENCE_S)
    assert last_states() == expected
    sequences = {tuple(told) for (told,) in reported(webhook).values()}
    assert sequences - {("ended",)} == {("open",), ("open", "ended")}
    assert {message["type"] for message in webhook.bodies} == {"episodes", "test"}


def check_screen(center: Processes, link: str) -> None:
    with closing(HttpCaller(center.member(2).web_port)) as caller:
        status, definition = caller.ask_screen(link, "definition")
        assert status == 200, definition
        request = {"kind": "Groups", "by": "unit", "limit": 2, "offset": 0}
        groups = caller.ask_screen(link, "chart-summary", charts=definition["charts"], request=request)
        assert groups == (200, [["u0"], ["u1"]])


class Operator:
    """Carries out the checklist."""

    def __init__(self, center: Processes, repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.snapshots: list[str] = []  # all that were ever listed, from the oldest
        self._center, self._repository, self._monkeypatch = center, repository, monkeypatch

    def start(self, cluster: Processes, tree: Path) -> None:
        self._monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", tree)
        cluster.loopback.start()

    def in_repository(self, tree: Path, *words: str) -> Any:
        return json.loads(command(tree, self._center, "nodetool", "--json", *words, "--repository", self._repository))

    def wait_for_snapshot(self, tree: Path) -> None:
        """Wait until the schedule has added a snapshot, and check that it has lost none."""

        def listed() -> list[str]:
            return [snapshot["id"] for snapshot in self.in_repository(tree, "backups")["snapshots"]]

        count = len(listed())
        assert until(lambda: len(listed()) > count, PATIENCE_S), command(tree, self._center, "nodetool", "schedule")
        earlier, self.snapshots = self.snapshots, listed()
        assert self.snapshots[: len(earlier)] == earlier

    def prepare(self, previous_tree: Path, directory: Path) -> None:
        assert "replicas differ" not in command(previous_tree, self._center, "doctor")
        self.in_repository(previous_tree, "verify")
        command(previous_tree, self._center, "nodetool", "backup", directory)

    def upgrade(self, cluster: Processes, number: int) -> None:
        cluster.loopback.stop([cluster.member(number)], quietly=True)
        self.start(cluster, ROOT)
        with closing(HttpCaller(cluster.member(number).web_port)) as caller:
            assert until(lambda: caller.call("GET", "/caught-up")[0] == 200, PATIENCE_S)

    def finish(self) -> None:
        command(ROOT, self._center, "nodetool", "digest")
        assert "replicas differ" not in command(ROOT, self._center, "doctor")
        sql(self._center, "TEST RECEIVER shift")
        assert "FAILING" not in str(sql(self._center, "SHOW ALERTS FROM cold"))


def make_mistakes(center: Processes) -> list[str]:
    """Change and drop the table `vats`, and return the numbers that undo this, the latest first."""
    sql(center, "USE cold; DELETE FROM vats WHERE vat = 'v1'; UPDATE vats SET ph = 0; DROP TABLE vats")
    return sorted((row["Number"] for row in sql(center, "SHOW UNDO")), key=int, reverse=True)


@pytest.mark.timeout(900)
def test_the_checklist_loses_no_row_message_or_snapshot(
    new_cluster: Callable[..., Processes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    center, edge = new_cluster(nodes=3), new_cluster(nodes=1)
    previous_tree, devices = extract(PREVIOUS_RELEASE, tmp_path), Devices(center, edge)
    operator = Operator(center, tmp_path / "repository", monkeypatch)
    with WebhookSink() as webhook, closing(Relay([member.web_port for member in center.members])) as balancer:
        operator.start(center, previous_tree)
        operator.start(edge, previous_tree)
        sql(center, CENTER.format(url=webhook.url))
        sql(edge, EDGE.format(port=balancer.port))
        ((link,),) = map(dict.values, sql(center, "SHARE SCREEN wall"))
        mistakes = make_mistakes(center)
        operator.in_repository(previous_tree, "set-schedule", "--every", "10s", "--keep-within", "1h")

        with devices.writing():
            assert until(lambda: [["open", "ended"]] in reported(webhook).values(), PATIENCE_S)
            early_rooms = list(devices.rooms)
            for _ in range(2):  # the first may have begun before those rows
                operator.wait_for_snapshot(previous_tree)
            early_snapshot = operator.snapshots[-1]
            operator.prepare(previous_tree, tmp_path / "before")
            for member in center.members:
                operator.upgrade(center, member.number)
                operator.wait_for_snapshot(ROOT)
            operator.upgrade(edge, 1)
            operator.finish()
            operator.wait_for_snapshot(ROOT)

        check_messages(webhook, devices.ticks)
        assert stored_rooms(center, "cold") == devices.rooms
        sql(edge, "FLUSH LINK center")
        rows = sql(center, "SELECT time, kw FROM fleet.meters ORDER BY time")
        assert [(int(row["time"]), float(row["kw"])) for row in rows] == devices.meters
        assert [row["result"] for row in sql(edge, "VERIFY LINK center")] == ["EQUAL"]
        check_screen(center, link)
        sql(center, "; ".join(f"UNDO {number}" for number in mistakes))
        assert [row["ph"] for row in sql(center, "SELECT ph FROM cold.vats ORDER BY vat")] == ["6.5", "6.75"]

        command(ROOT, center, "nodetool", "end-schedule")
        assert operator.in_repository(ROOT, "verify")["snapshots"] >= len(operator.snapshots)
        operator.in_repository(ROOT, "restore", "--snapshot", early_snapshot, "--database", "cold", "--as", "early")
        assert stored_rooms(center, "early")[: len(early_rooms)] == early_rooms
        assert_equal_replicas(center)
        assert not center.complaints() + edge.complaints()
