"""Replays the transcripts of Apache IoTDB 0.12.5 against clusters of real processes.

    python -m tests.conformance.run [--long] [--transcripts DIR] [--precision ms|us|ns]

Replays every file on one node, on three nodes with one and with three replicas, and on three nodes that flush and merge
between statements. By default, each file goes to one node, and about 200 statements are each preceded by a flush.
`--long` sends each file to every node and flushes before every 20th statement. The last output line is a JSON summary.
Exits with 0 only if all responses match.
"""

import argparse
import json
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession, cases, replay

HERE = Path(__file__).parent


HOST = "127.0.0.1"
FLUSHED_S_MAX = 30
SHORT_STATEMENTS = 200
LONG_EVERY = 20
SIZES = ((1, 1), (3, 1), (3, 3))  # nodes, replicas


class Flusher:
    """Flushes and merges all data between statements, and checks that the memtables are empty."""

    def __init__(self, cluster: Processes, every: int) -> None:
        self.cluster = cluster
        self.every = every
        self.flushes = 0
        self.peak_files = 0  # the largest number of chunk files seen
        self._peer = TranscriptSession(HOST, cluster.ports[0], {})

    def before(self, number: int) -> None:
        """Flush if a flush is due before the statement with this number."""
        if number % self.every == 0:
            self.flush()

    def flush(self) -> None:
        """Flush and merge until the memtables of all nodes are empty."""
        deadline = time.monotonic() + FLUSHED_S_MAX
        while True:  # a replica that lags behind its leader may apply something after its flush
            for statement in ("FLUSH", "MERGE"):
                assert self._peer.run_sql(statement) == ["ok"], statement
            left = [memtable_bytes(member.web_port) for member in self.cluster.members]
            if not any(left):
                break
            assert time.monotonic() < deadline, f"memtables hold {left} bytes after FLUSH"
        self.flushes += 1
        self.peak_files = max(self.peak_files, len(list(self.cluster.directory.rglob("*.chunk"))))

    def close(self) -> None:
        self._peer.close()


def memtable_bytes(web_port: int) -> float:
    """Return a node's memtable size from its metrics."""
    with urllib.request.urlopen(f"http://{HOST}:{web_port}/metrics", timeout=10) as response:
        lines = response.read().decode().splitlines()
    return float(next(line.split()[1] for line in lines if line.startswith("iotdb_memtable_bytes ")))


def transcripts(directory: Path) -> list[Path]:
    """Return the transcript files of the 0.12 dialect."""
    return [*sorted(directory.glob("0*.transcript")), *sorted(directory.glob("fuzz_*.transcript"))]


def run_files(
    title: str, files: list[Path], ports: Callable[[int], list[int]], flusher: Flusher | None = None
) -> tuple[int, int]:
    """Replay each file through its ports. Return the numbers of matching and differing responses."""
    right_all = wrong_all = 0
    for index, path in enumerate(files):
        for port in ports(index):
            right, wrong = replay(HOST, port, path, None if flusher is None else flusher.before)
            print(*wrong, sep="\n", end="\n" if wrong else "")
            right_all, wrong_all = right_all + right, wrong_all + len(wrong)
    print(f"{title}: {right_all} right, {wrong_all} wrong", flush=True)
    return right_all, wrong_all


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--long", action="store_true")
    parser.add_argument("--transcripts", type=Path, default=HERE / "transcripts")
    parser.add_argument("--precision", choices=("ms", "us", "ns"), default="ms", help="of the clusters' timestamps")
    options = parser.parse_args()
    files, keys = transcripts(options.transcripts), {"timestamp_precision": options.precision}
    began = time.monotonic()
    right = wrong = flushes = 0

    def count(counts: tuple[int, int]) -> None:
        nonlocal right, wrong
        right, wrong = right + counts[0], wrong + counts[1]

    with tempfile.TemporaryDirectory() as scratch:
        for nodes, replicas in SIZES:
            with Processes(Path(scratch) / f"{nodes}x{replicas}", nodes, replicas, **keys) as cluster:
                every = cluster.ports
                ports = (lambda _: every) if options.long else (lambda index: [every[index % len(every)]])  # noqa: B023
                count(run_files(f"{nodes} nodes, {replicas} replicas", files, ports))
        with Processes(Path(scratch) / "flushed", 3, 3, **keys) as cluster:
            flusher = Flusher(cluster, LONG_EVERY if options.long else 1)
            chosen, seen = [], 0
            for path in sorted(files, reverse=True):
                if options.long or seen < SHORT_STATEMENTS:
                    chosen.append(path)
                    seen += len(list(cases(path)))
            flush_ports = [cluster.ports[1]]
            count(run_files(f"flushed every {flusher.every}", chosen, lambda _: flush_ports, flusher))
            flushes = flusher.flushes
            assert flusher.peak_files, "no chunk file was written"
            flusher.close()
    figures = {"target": "conformance", "ok": not wrong, "right": right, "wrong": wrong, "flushes": flushes}
    figures["precision"] = options.precision
    print(json.dumps({**figures, "long": options.long, "seconds": round(time.monotonic() - began, 1)}))
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
