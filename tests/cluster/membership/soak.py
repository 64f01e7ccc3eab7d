"""Nodes join, leave and die under inserts and strong reads: nothing acknowledged is lost, nothing stale is read.

    python -m tests.cluster.membership.soak --minutes 5 --seed 1

The run starts three nodes with their own ports and data. Writers and readers use any node in service. At random, a node
is added, removed, killed and restarted, or killed and then removed. `--script` runs a fixed sequence instead: add nodes
4 and 5, remove node 1, kill and remove node 2, and add another. These properties must hold:

* every acknowledged point is there at the end, through every port, and none that no client wrote;
* a strong read shows every point acknowledged before it began;
* a call fails only on a connection to a node that was killed, or has left; of a failed call each atomic unit (the rows
  of one time partition) is there wholly or not at all;
* no single call through another node takes 2 s or more;
* afterwards the slots are even within 1 of the average, and the replicas' digests equal.

Prints one JSON object as its last line; exit 0 only if all of it holds.
"""

import argparse
import itertools
import json
import random
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.cluster import durability
from tests.support import processes
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession, first_failed_status

STALL_S_MAX = 2.0
WRITERS, READERS = 6, 3
READ_POINTS = 40  # the latest acknowledged ones that a read must show
SETTLE_S = 2.0
CHANGE_S_MAX = 600.0  # of one join or leave
NODES_MIN, NODES_MAX = 3, 6
PROBLEMS_SHOWN = 12
PULSE_S = 0.02
SLOW_S, SLOW_SHOWN = 1.0, 5  # slow calls are reported with the log lines of that time
LINES_SHOWN, LINE_CHARS = 30, 240


@dataclass
class Call:
    """One call, with its node, start and end times, error, and the points that it wrote."""

    node: int
    began: float
    ended: float
    error: str = ""
    points: dict[int, float] = field(default_factory=dict)


class Client(threading.Thread):
    """Uses one node until that fails, then another one that is in service."""

    def __init__(self, trial: Soak, number: int) -> None:
        super().__init__(daemon=True)
        self.trial = trial
        self.random = random.Random(f"{trial.seed} {type(self).__name__} {number}")
        self.node = 0
        self.peer: TranscriptSession | None = None
        self.calls: list[Call] = []

    def run(self) -> None:
        while not self.trial.stopped.is_set():
            if self.peer is not None and self.random.random() < 0.01:
                self.drop()
            if self.peer is None and not self.connect():
                time.sleep(0.02)
                continue
            self.one_call()
        self.drop()

    def connect(self) -> bool:
        self.node = self.random.choice(sorted(self.trial.serving))
        try:
            self.peer = self.trial.connect(self.node)
        except Exception:  # the node has just stopped; try another
            return False
        return True

    def one_call(self) -> None:
        raise NotImplementedError

    def drop(self) -> None:
        if self.peer is not None:
            self.peer.transport.close()
            self.peer = None


class Writer(Client):
    """Writes a device, each point once, in tablets, records and SQL by turns."""

    def __init__(self, trial: Soak, number: int) -> None:
        super().__init__(trial, number)
        self.device = f"root.soak{number}.d"
        self.acknowledged: dict[int, float] = {}
        self._send = durability.Writer._send
        self._kinds = itertools.cycle(durability.KINDS)
        self._times = itertools.count(1)
        self._values = itertools.count(number * 1_000_000_000)
        self.written = durability.Written(self.device)
        self._kind = ""

    @property
    def _peer(self) -> TranscriptSession:
        return self.peer

    def one_call(self) -> None:
        self._kind = next(self._kinds)
        rows = 1 if self._kind == "sql" else durability.ROWS
        week = durability.WEEK_MS
        times = [n + (n % 4 == 0) * week * (n % 5) for n in itertools.islice(self._times, rows)]
        points = dict(zip(times, map(float, itertools.islice(self._values, rows)), strict=True))
        call = Call(self.node, time.monotonic(), 0.0, points=points)
        try:
            bad = first_failed_status(self._send(self, points))
            call.error = "" if bad is None else f"{bad.code}: {bad.message}"
        except Exception as failed:  # whatever the client's libraries raise when the node goes away
            self.drop()
            call.error = repr(failed)
        call.ended = time.monotonic()
        self.calls.append(call)
        if not call.error:
            self.acknowledged.update(points)
        time.sleep(0.01)


class Reader(Client):
    """Checks that strongly consistent reads return points that are already acknowledged."""

    def __init__(self, trial: Soak, number: int) -> None:
        super().__init__(trial, number)
        self.stale: list[str] = []

    def one_call(self) -> None:
        writer = self.random.choice(self.trial.writers)
        expected = dict(itertools.islice(reversed(dict(writer.acknowledged).items()), READ_POINTS))
        if not expected:
            time.sleep(0.05)
            return
        # Read a few rows of one week, so that they fit into the first response. Further fetches may fail.
        week = self.random.choice(list(expected)) // durability.WEEK_MS
        expected = {when: value for when, value in expected.items() if when // durability.WEEK_MS == week}
        call = Call(self.node, time.monotonic(), 0.0)
        try:
            lines = self.peer.run_sql(
                f"SELECT v FROM {writer.device} WHERE time >= {min(expected)} AND time <= {max(expected)}"
            )
            if lines[0].startswith("error"):
                call.error = " ".join(lines[:2])
            else:
                stored = {int(when): float(value) for when, value in (line.split(" | ") for line in lines[1:])}
                missing = [when for when, value in expected.items() if stored.get(when) != value]
                if missing:
                    self.stale.append(f"{writer.device} through node {self.node}: {len(missing)} such as {missing[:3]}")
        except Exception as failed:  # whatever the client's libraries raise when the node goes away
            self.drop()
            call.error = repr(failed)
        call.ended = time.monotonic()
        self.calls.append(call)
        time.sleep(0.02)


class PauseMonitor(threading.Thread):
    """Records pauses of the test process itself, which make calls look slow on a busy machine."""

    def __init__(self, stopped: threading.Event) -> None:
        super().__init__(daemon=True)
        self.stopped = stopped
        self.paused: list[tuple[float, float]] = []

    def run(self) -> None:
        before = time.monotonic()
        while not self.stopped.is_set():
            time.sleep(PULSE_S)
            now = time.monotonic()
            if now - before > 3 * PULSE_S:
                self.paused.append((before, now))
            before = now

    def during(self, call: Call) -> float:
        """Return the seconds for which this process was paused during a call."""
        return sum(max(0.0, min(high, call.ended) - max(low, call.began)) for low, high in self.paused)


class Soak:
    """A cluster under load, and changes of its members."""

    def __init__(self, cluster: Processes, seed: int) -> None:
        self.cluster = cluster
        self.seed = seed
        self.random = random.Random(seed)
        self.stopped = threading.Event()
        self.serving = {member.number for member in cluster.members}
        self.gone: dict[int, list[tuple[float, float]]] = defaultdict(list)  # node -> when it was not in service
        self.changes: list[str] = []
        self.problems: list[str] = []
        self.writers = [Writer(self, number) for number in range(WRITERS)]
        self.readers = [Reader(self, number) for number in range(READERS)]
        self.pulse = PauseMonitor(self.stopped)

    def connect(self, node: int) -> TranscriptSession:
        return TranscriptSession("127.0.0.1", self.cluster.member(node).client_port, {})

    def begin(self) -> None:
        peer = self.connect(min(self.serving))
        for writer in self.writers:
            result = peer.run_sql(f"CREATE TIMESERIES {writer.device}.v WITH DATATYPE=DOUBLE, ENCODING=GORILLA")
            if result != ["ok"]:
                raise RuntimeError(f"{writer.device}: {result}")
        peer.close()
        self.pulse.start()
        for client in (*self.writers, *self.readers):
            client.start()

    def end(self) -> None:
        self.stopped.set()
        for client in (*self.writers, *self.readers):
            client.join(60)
            if client.is_alive():
                raise RuntimeError(f"a call of {client} does not come to an end")

    # --- changes of members -------------------------------------------------------------------------------------------

    def add(self) -> None:
        number = self.cluster.add(timeout_s=CHANGE_S_MAX)
        self.changes.append(f"add {number}")
        self.serving.add(number)

    def remove(self, node: int) -> None:
        """Remove a living node: clients may use it until it has left."""
        began = time.monotonic()
        self.changes.append(f"remove {node}")
        self.cluster.remove(node, through=self._another(node), timeout_s=CHANGE_S_MAX)
        self.serving.discard(node)
        self.gone[node].append((began, float("inf")))

    def kill(self, node: int) -> None:
        self.changes.append(f"kill {node}")
        self.serving.discard(node)
        self.gone[node].append((time.monotonic(), float("inf")))
        self.cluster.kill(node)

    def remove_dead(self, node: int) -> None:
        self.changes.append(f"remove dead {node}")
        self.cluster.remove(node, through=self._another(node), timeout_s=CHANGE_S_MAX)

    def restart(self, node: int) -> None:
        self.changes.append(f"start {node}")
        self.cluster.launch(node)
        self.cluster.wait_for(node)
        began, _ = self.gone[node].pop()
        self.gone[node].append((began, time.monotonic() + 0.5))
        self.serving.add(node)

    def _another(self, node: int) -> int:
        return self.random.choice(sorted(self.serving - {node}))

    def script(self) -> None:
        """Run a fixed sequence of joins and of removals of a live and a dead node."""
        time.sleep(SETTLE_S)
        self.add()
        self.add()
        self.remove(1)
        self.kill(2)
        time.sleep(SETTLE_S)
        self.remove_dead(2)
        self.add()
        time.sleep(SETTLE_S)

    def at_random(self, minutes: float) -> None:
        ends = time.monotonic() + 60 * minutes
        while time.monotonic() < ends:
            time.sleep(self.random.uniform(0, SETTLE_S))
            can_add = len(self.serving) < NODES_MAX
            can_remove = len(self.serving) > NODES_MIN
            what = self.random.choice(
                [*(["add"] if can_add else []), *(["remove", "dead"] if can_remove else []), "restart"]
            )
            node = self.random.choice(sorted(self.serving))
            if what == "add":
                self.add()
            elif what == "remove":
                self.remove(node)
            else:
                self.kill(node)
                time.sleep(self.random.uniform(0.5, 3))
                if what == "dead":
                    self.remove_dead(node)
                else:
                    self.restart(node)

    # --- what must hold -----------------------------------------------------------------------------------------------

    def verify(self, stall_s_max: float = STALL_S_MAX) -> dict[str, Any]:
        """Check all properties, and return statistics with the number of `problems` and examples."""
        problems = list(self.problems)
        contents = self._contents(problems)
        for reader in self.readers:
            problems += [f"stale: {text}" for text in reader.stale]
        problems += self._failures(stall_s_max)
        problems += self._partial_writes(contents)
        problems += self._slot_imbalance()
        problems += self._digest_mismatches()
        problems += self.cluster.complaints()
        calls = [call for client in (*self.writers, *self.readers) for call in client.calls]
        fair = [call for call in calls if not self._was_gone(call)]
        return {
            "changes": self.changes,
            "calls": len(calls),
            "failed": sum(bool(call.error) for call in calls),
            "points": sum(len(writer.acknowledged) for writer in self.writers),
            "reads": sum(len(reader.calls) for reader in self.readers),
            "longest_wait_s": round(max((call.ended - call.began for call in fair), default=0.0), 3),
            "slowest": self._slowest([call for call in fair if not call.error]),
            "problems": len(problems),
            "examples": list(dict.fromkeys(problems))[:PROBLEMS_SHOWN],
        }

    def _slowest(self, calls: list[Call]) -> list[str]:
        """Describe the slowest calls above one second, each with the nodes' log lines of that time."""
        slow = sorted((call for call in calls if call.ended - call.began >= SLOW_S), key=lambda c: c.began - c.ended)
        log_lines = sorted(
            (line[11:23], f"{member.number}: {line[11:23]} {line.partition(' - ')[2]}"[:LINE_CHARS])
            for member in (self.cluster.members if slow else ())
            for line in self.cluster.log(member.number).splitlines()
            if line[:2] == "20"
        )
        report = []
        for call in slow[:SLOW_SHOWN]:
            low, high = (_clock(when) for when in (call.began - 0.5, call.ended + 0.1))
            what = f"{_kind(call)} through node {call.node}, this process paused {self.pulse.during(call):.2f} s"
            report.append(f"{_clock(call.began)}: {call.ended - call.began:.2f} s, {what}")
            report += [text for when, text in log_lines if low <= when <= high][:LINES_SHOWN]
        return report

    def _was_gone(self, call: Call) -> bool:
        return any(low <= call.ended and call.began <= high for low, high in self.gone[call.node])

    def _contents(self, problems: list[str]) -> dict[str, dict[int, float]]:
        """Return each device's points, and add lost points and differences between nodes to `problems`."""
        stored: dict[str, dict[int, float]] = {}
        for node in sorted(self.serving):
            peer = self.connect(node)
            for writer in self.writers:
                lines = peer.run_sql(f"SELECT v FROM {writer.device}")
                rows = {int(when): float(value) for when, value in (line.split(" | ") for line in lines[1:])}
                lost = [when for when, value in writer.acknowledged.items() if rows.get(when) != value]
                if lost:
                    problems.append(f"node {node}: {writer.device} lost {len(lost)} acknowledged points, as {lost[:3]}")
                if stored.setdefault(writer.device, rows) != rows:
                    problems.append(f"node {node}: {writer.device} differs from what another node shows")
            peer.close()
        return stored

    def _failures(self, stall_s_max: float) -> Iterator[str]:
        for client in (*self.writers, *self.readers):
            for call in client.calls:
                if self._was_gone(call):
                    continue
                if call.error:
                    yield f"a call through node {call.node}, which was in service, failed: {call.error[:300]}"
                elif call.ended - call.began >= stall_s_max:
                    took = f"took {call.ended - call.began:.2f} s"
                    yield f"{_kind(call)} through node {call.node}, begun at {_clock(call.began)}, {took}"

    def _partial_writes(self, contents: dict[str, dict[int, float]]) -> Iterator[str]:
        """Yield a problem for each partly stored atomic write and for points that no client wrote."""
        for writer in self.writers:
            rows = contents.get(writer.device, {})
            attempted: dict[int, float] = {}
            for call in writer.calls:
                attempted.update(call.points)
                partitions: dict[int, list[bool]] = defaultdict(list)
                for when, value in call.points.items():
                    partitions[when // durability.WEEK_MS].append(rows.get(when) == value)
                if any(any(present) and not all(present) for present in partitions.values()):
                    yield f"{writer.device}: a part of an atomic unit is there, of a call that ended with {call.error}"
            unwritten = [when for when, value in rows.items() if attempted.get(when) != value]
            if unwritten:
                yield f"{writer.device} has {len(unwritten)} points that no client wrote, such as {unwritten[:3]}"

    def _tool(self, *words: str) -> Any:
        run = self.cluster.nodetool("--json", *words, node=min(self.serving), timeout_s=120)
        if run.returncode not in (0, 2) or not run.stdout:
            raise RuntimeError(f"nodetool {words}: {run.stdout} {run.stderr}")
        return json.loads(run.stdout)

    def _slot_imbalance(self) -> Iterator[str]:
        groups = self._tool("host", "-a")["groups"]
        counts = [int(count) for _, count in groups]
        if sum(counts) != 10_000 or len(counts) != len(self.serving):
            yield f"{len(self.serving)} nodes have groups with slots {counts}"
        average = sum(counts) / max(1, len(counts))
        if any(abs(count - average) >= 1 for count in counts):
            yield f"slots are not even: {counts}"

    def _digest_mismatches(self) -> Iterator[str]:
        wanted = min(self.cluster.loopback.replication, len(self.serving))
        for row in self._tool("digest")["groups"]:
            if not row["equal"] or len(row["digests"]) != wanted:
                yield f"group {row['group']}: digests {row['digests']}"


def _kind(call: Call) -> str:
    return "an insert" if call.points else "a read"


def _clock(monotonic: float) -> str:
    """Format a monotonic time like the timestamps in the nodes' logs, without the date."""
    when = time.time() - time.monotonic() + monotonic
    return time.strftime("%H:%M:%S", time.localtime(when)) + f",{int(when % 1 * 1000):03d}"


def main() -> int:

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--replication", type=int, default=3)
    parser.add_argument("--script", action="store_true", help="run a fixed sequence of changes once")
    parser.add_argument("--keep", action="store_true", help="leave the data and logs where they are")
    options = parser.parse_args()
    began = time.monotonic()
    what = "a fixed sequence of changes" if options.script else f"changes at random for {options.minutes:g} minutes"
    print(f"three nodes, {WRITERS} writers, {READERS} readers, {what}; 20 minutes more at most", file=sys.stderr)
    directory = Path(tempfile.mkdtemp(prefix="membership-"))
    with Processes(directory, 3, options.replication) as cluster:
        soak = Soak(cluster, options.seed)
        soak.begin()
        if options.script:
            soak.script()
        else:
            soak.at_random(options.minutes)
        soak.end()
        figures = soak.verify()
        if figures["problems"]:
            print(cluster.tails(), file=sys.stderr)
        print(*figures.pop("slowest"), sep="\n", file=sys.stderr)
    figures = {"ok": not figures["problems"], **figures}
    return processes.finish_run(
        "soak-membership", directory, figures, seed=options.seed, began=began, keep=options.keep
    )


if __name__ == "__main__":
    sys.exit(main())
