"""Multi-device writes and fleet queries of a 2.0 client against real nodes, checked against a dict."""

import random
import struct
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

from bench.harness.thrift import THRIFT, Session, execute_as_0_12

MODELS = (("v",), ("v", "n"), ("v", "n", "t"))
TICK_MS = 1_000
MERGE_TIMEOUT_S = 60


def chunk_versions(directory: Path) -> set[int]:
    """Return the format versions of the chunk files below a directory."""
    versions = set()
    for path in directory.rglob("*.chunk"):
        try:
            header = path.read_bytes()[:10]
        except FileNotFoundError:  # compaction has replaced it
            continue
        if len(header) == 10 and header.startswith(b"ITSCHUNK"):
            versions.add(int.from_bytes(header[8:], "little"))
    return versions


def compact(ports: list[int]) -> None:
    """Flush, request a full compaction, and wait until no node lists one."""
    execute_as_0_12(ports[0], "FLUSH")
    execute_as_0_12(ports[0], "FULL MERGE")
    deadline = time.monotonic() + MERGE_TIMEOUT_S
    while True:
        time.sleep(0.2)
        if not any(execute_as_0_12(port, "SHOW MERGE") for port in ports):
            return
        assert time.monotonic() < deadline, "compaction does not finish"


def _cell(name: str, number: int) -> bytes:
    if name == "t":
        return struct.pack(">bi", 5, len(str(number))) + str(number).encode()
    return struct.pack(">bd", 4, number) if name == "v" else struct.pack(">bq", 2, number)


class FleetLoad:
    """A fleet below `prefix` that gains a device with every tick, up to `devices_max`."""

    def __init__(self, prefix: str, devices: int, devices_max: int) -> None:
        self.prefix, self.devices, self.devices_max = prefix, devices, devices_max
        self.points: dict[tuple[str, str, int], int] = {}  # by device, measurement and time
        self.ticks = 0
        self._random = random.Random(1)

    def write(self, port: int) -> None:
        """Write one tick, with jitter, missing cells, and late rows that may overwrite earlier ones."""
        rng, rows = self._random, []
        self.ticks += 1
        self.devices = min(self.devices + 1, self.devices_max)
        for number in rng.sample(range(self.devices), self.devices):
            tick = rng.randrange(self.ticks + 1) if rng.random() < 0.1 else self.ticks
            names = [name for name in MODELS[number % len(MODELS)] if rng.random() < 0.9] or ["v"]
            cells = {name: rng.randrange(10_000) for name in names}
            rows.append((f"{self.prefix}.site{number % 4}.d{number}", tick * TICK_MS + number, cells))
        with closing(Session(port)) as session:
            request = THRIFT.TSInsertRecordsReq(
                session.id,
                [device for device, _, _ in rows],
                [list(cells) for _, _, cells in rows],
                [b"".join(map(_cell, cells, cells.values())) for _, _, cells in rows],
                [timestamp for _, timestamp, _ in rows],
            )
            session.call("insertRecords", request)
        for device, timestamp, cells in rows:
            self.points |= {(device, name, timestamp): value for name, value in cells.items()}

    def delete_before(self, port: int, tick: int) -> None:
        """Delete the older points of one measurement of a site."""
        site, end = f"{self.prefix}.site1", tick * TICK_MS
        with closing(Session(port)) as session:
            session.execute(f"DELETE FROM {site}.*.v WHERE time < {end}")
        for key in [key for key in self.points if key[0].startswith(f"{site}.") and key[1] == "v" and key[2] < end]:
            del self.points[key]

    def check(self, port: int) -> None:
        """Compare all points, the latest values, and counts per device and of the whole fleet."""
        with closing(Session(port)) as session:

            def rows(sql: str) -> list[dict[str, Any]]:
                times, columns = session.execute(sql).decode()
                cells = {"Time": times.tolist()} | {name: column.tolist() for name, column in columns.items()}
                return [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]

            stored = [
                ((row["Device"].decode(), name, row["Time"]), int(row[name]))
                for row in rows(f"SELECT v, n, t FROM {self.prefix}.** ALIGN BY DEVICE")
                for name in MODELS[-1]
                if row[name] is not None and row[name] == row[name]  # a null number is NaN
            ]
            latest = rows(f"SELECT LAST * FROM {self.prefix}.**")
            counts = rows(f"SELECT count(v) FROM {self.prefix}.** ALIGN BY DEVICE")
            (totals,) = rows(f"SELECT count(*) FROM {self.prefix}.** GROUP BY LEVEL = 1")
        points = sorted(self.points.items())
        assert sorted(stored) == points
        newest = {f"{device}.{name}": (timestamp, value) for (device, name, timestamp), value in points}
        assert {row["Timeseries"].decode(): (row["Time"], float(row["Value"])) for row in latest} == newest
        per_device = Counter(device for device, name, _ in self.points if name == "v")
        assert {row["Device"].decode(): row["count(v)"] for row in counts if row["count(v)"] > 0} == per_device
        assert sum(count for name, count in totals.items() if name != "Time") == len(points)
