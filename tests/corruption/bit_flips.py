"""Flipped bits in every kind of file: each is noticed, or provably harmless; none gives a wrong value.

    python -m tests.corruption.bit_flips --n 2000 [--kind chunk] [--seed 1]

A flip is *noticed* if reading raises CorruptData or lists the shard as corrupt. It is *harmless* if the state, the
digests of all points and the statistics of all windows are unchanged. Anything else fails. The last line of output is a
JSON object.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from iotdb_cluster.cluster.log import set_identifier
from iotdb_cluster.cluster.log.identity import open_identity
from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.entries import CreateSeriesEntry, EntryHeader, ListPartition, OpenShard, encode, encode_insert
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import OwnSlots
from iotdb_cluster.schema import SeriesSpec
from tests.simulator.disk import SimulatedDisk
from tests.storage.window_statistics import statistics_of
from tests.support import log_model

TESTS = Path(__file__).parents[1]
GROUP, SLOT, ROWS = 5, 40, 3_000
FLEET_DEVICES, FLEET_ROWS = 40, 400
DEVICE = "root.sg.d"
KINDS = ("chunk", "compacted chunk", "manifest", "checkpoint", "schema", "log segment", "identity", "incarnation")
SERIES = {
    "walk": DataType.DOUBLE,
    "counter": DataType.INT64,
    "plain": DataType.FLOAT,
    "steps": DataType.INT32,
    "state": DataType.BOOLEAN,
    "words": DataType.TEXT,
    "texts": DataType.TEXT,
}

Snapshot = dict[str, bytes]


class Subject:
    """The files to corrupt, with a function that opens and reads their whole content."""

    def __init__(self, disk: SimulatedDisk, read: Callable[[], Any], close: Callable[[], None] = lambda: None) -> None:
        self.disk = disk
        self.close = close
        self._read = read
        self._original = snapshot(disk)
        self.content = read()
        self.restore()

    def restore(self) -> None:
        for path in sorted(snapshot(self.disk).keys() - self._original.keys()):
            self.disk.remove(path)
        for path, data in self._original.items():
            file = self.disk.open(path, create=True)
            if file.read(0, file.size()) != data:
                file.truncate(0)
                file.write(0, data)
            file.close()

    def paths(self, part: str) -> list[str]:
        return [path for path in sorted(self._original) if part in path.rsplit("/", 1)[-1]]

    def used_offsets(self, path: str) -> list[int]:
        """Return the offsets of a file's bytes, excluding 4 KiB blocks that are all zero."""
        data = self._original[path]
        used = [index for index in range(0, len(data), 4_096) if data[index : index + 4_096].strip(b"\0")]
        return [spot for index in used for spot in range(index, min(index + 4_096, len(data)))]

    def flip(self, path: str, offset: int, bit: int) -> str:
        """Flip one bit, read everything, and return "noticed", "harmless" or a description of the wrong result."""
        self.disk.flip(path, offset, bit)
        try:
            result = self._read()
        except SystemFault:
            return "noticed"
        finally:
            self.restore()
        return "harmless" if result == self.content else f"{path} byte {offset} bit {bit}: another content is read"


def snapshot(disk: SimulatedDisk, path: str = "") -> Snapshot:
    result: Snapshot = {}
    for name in disk.list(path or "/"):
        below = f"{path}/{name}"
        try:
            file = disk.open(below)
        except IsADirectoryError:
            result.update(snapshot(disk, below))
        else:
            result[below] = file.read(0, file.size())
    return result


# --- a data group -----------------------------------------------------------------------------------------------------


def columns(rng: np.random.Generator) -> list[Column]:
    some = rng.random(ROWS) < 0.8
    strings = [f"text {rng.integers(1 << 40)}".encode() for _ in range(ROWS)]
    words = [[b"on", b"off", b"", "später".encode()][index] for index in rng.integers(0, 4, ROWS)]
    return [
        Column(DataType.DOUBLE, rng.normal(size=ROWS).cumsum().round(2), some),
        Column(DataType.INT64, np.arange(ROWS, dtype=np.int64) * 7 + rng.integers(0, 3, ROWS)),
        Column(DataType.FLOAT, rng.normal(size=ROWS).astype(np.float32)),
        Column(DataType.INT32, (np.arange(ROWS) // 100).astype(np.int32), ~some),
        Column(DataType.BOOLEAN, rng.random(ROWS) < 0.3, some),
        Column(DataType.TEXT, TextColumn.of(words)),
        Column(DataType.TEXT, TextColumn.of(strings), some),
    ]


def new_group(disk: SimulatedDisk, seed: int) -> DataGroup:
    """Create a data group with two shards, each flushed twice.

    Each file has row groups and a multi-device group.
    """
    group = DataGroup.open(1, disk, "/group")
    rng = np.random.default_rng(seed)
    shape = shape_of(tuple(SERIES), tuple(SERIES.values()))
    index = 1

    def apply(payload: bytes) -> None:
        nonlocal index
        index += 1
        result = group.apply(index, 1, payload)
        if result.error is not None:
            raise result.error

    apply(encode(EntryHeader(NO_REQUEST), OwnSlots(((0, 9_999, 1),), 1)))
    specs = tuple(SeriesSpec.default(f"{DEVICE}.{name}", kind) for name, kind in SERIES.items())
    apply(encode(EntryHeader(RequestId(1, 1, 1, 1), GROUP, SLOT, 1), CreateSeriesEntry("root.sg", specs)))
    sequence = 2
    for partition in (0, 1):
        apply(encode(EntryHeader(NO_REQUEST, GROUP, SLOT, 1, 0, partition), ListPartition(SLOT)))
        apply(encode(EntryHeader(NO_REQUEST, GROUP, SLOT, 1, 0, partition), OpenShard(0, 0)))
        for part in range(2):
            times = np.arange(ROWS, dtype=np.int64) * 1_000 + part * 700_000 + partition * 10_000_000
            header = EntryHeader(RequestId(1, 1, sequence, 1), GROUP, SLOT, 1, 0, partition)
            fleet = Devices([f"{DEVICE}_{number % FLEET_DEVICES}" for number in range(FLEET_ROWS)])
            few_rows = Tablet(fleet, shape, times[:FLEET_ROWS], [column[:FLEET_ROWS] for column in columns(rng)])
            apply(encode_insert(header, [Tablet(DEVICE, shape, times, columns(rng)), few_rows]))
            sequence += 1
            group.checkpoint_now()
    return group


def read_group(disk: SimulatedDisk) -> Any:
    """Read the group's state, every point and windowed statistics. Raise `SystemFault` on corruption."""
    group = DataGroup.open(1, disk, "/group")
    try:
        if group.store.corrupt:
            raise SystemFault(str(group.store.corrupt))
        result: list[Any] = [group.dump_state(), group.applied]
        for shard in group.store.shards():
            with group.store.reader(shard) as reader:
                result.append((shard, reader.digest()))
                for device, name, kind in reader.series():
                    if device != DEVICE:  # the digest has read all bytes of multi-device groups
                        continue
                    for width in (10_000_000, 1_500_000):
                        starts = np.arange(0, 20_000_000, width)
                        statistics = statistics_of([reader], [(device, name, kind)], starts, starts + width - 1)
                        result.append((name, width, [bits(part) for part in all_parts(statistics)]))
        return result
    finally:
        group.close()


def all_parts(statistics: Any) -> list[Any]:
    seen = statistics.count > 0
    parts = [statistics.count]
    for name in statistics.__slots__[1:]:
        part = getattr(statistics, name)
        parts.append(None if part is None else part[seen])
    return parts


def bits(part: Any) -> Any:
    if part is None:
        return None
    return part.tolist() if isinstance(part, TextColumn) else np.ascontiguousarray(part).tobytes()


def group_subject(seed: int, compacted: bool) -> Subject:
    disk = SimulatedDisk(random.Random(seed))
    group = new_group(disk, seed)
    if compacted:
        from iotdb_cluster.storage import MergeRequest

        group.store.compaction.request_merge(MergeRequest.FULL)
        while (job := group.store.compaction.pick()) is not None:
            job.run()
            job.finish()
        group.store.collect_garbage()
        if any(len(group.store.files_of(shard)) != 1 for shard in group.store.shards()):
            raise RuntimeError("the files were not merged")
    group.close()
    return Subject(disk, lambda: read_group(disk))


# --- the log and the identity -----------------------------------------------------------------------------------------


def log_subject(seed: int) -> Subject:
    bench = log_model.LogHarness(seed)
    generator, model = log_model.SubmissionGenerator(random.Random(seed)), log_model.LogModel()
    submissions = []
    for _ in range(60):
        records = generator.submission(model)
        for record in records:
            model.apply(record)
        submissions.append(records)
    bench.write(bench.open(), submissions)
    subject = Subject(bench.disk, bench.reopened, bench.close)
    if subject.content != model.replicas:
        raise RuntimeError("the log does not hold what was written to it")
    return subject


def identity_subject(seed: int) -> Subject:
    disk = SimulatedDisk(random.Random(seed), directories=("/node",))
    set_identifier(disk, "/node/log", open_identity(disk, "/node/log", ("/node/data",), disk.random), 3)

    def read() -> Any:
        return open_identity(disk, "/node/log", ("/node/data",), random.Random(1))

    return Subject(disk, read)


def subject_of(kind: str, seed: int) -> tuple[Subject, list[str]]:
    """Build the files for one kind of corruption, and return them with the paths to corrupt."""
    if kind == "log segment":
        subject = log_subject(seed)
        return subject, [path for path in subject.paths("") if path.startswith("/node/log/")]
    if kind in ("identity", "incarnation"):
        subject = identity_subject(seed)
        return subject, subject.paths(kind)
    subject = group_subject(seed, kind == "compacted chunk")
    names = {"chunk": ".chunk", "compacted chunk": ".chunk", "checkpoint": "state-", "schema": "schema-"}
    return subject, subject.paths(names.get(kind, kind))


def run_kind(kind: str, count: int, seed: int) -> dict[str, Any]:
    """Flip `count` bits in files of one kind, and return the noticed and harmless counts and any wrong results."""
    subject, paths = subject_of(kind, seed)
    rng = random.Random(f"{kind}:{seed}")
    spots = {path: result for path in paths if (result := subject.used_offsets(path))}
    paths = list(spots)
    result: dict[str, Any] = {"noticed": 0, "harmless": 0, "wrong": []}
    for number in range(count):
        path = paths[number % len(paths)]
        outcome = subject.flip(path, rng.choice(spots[path]), rng.randrange(8))
        if outcome in result:
            result[outcome] += 1
        else:
            result["wrong"].append(outcome)
    subject.close()
    return result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--n", type=int, default=2_000)
    parser.add_argument("--kind", choices=KINDS, action="append")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    kinds = options.kind or list(KINDS)
    print(f"{options.n} flipped bits in each of {len(kinds)} kinds of files; some minutes", flush=True)
    began = time.monotonic()
    figures: dict[str, Any] = {}
    wrong: list[str] = []
    for kind in kinds:
        result = run_kind(kind, options.n, options.seed)
        wrong += result["wrong"]
        figures[kind] = {"noticed": result["noticed"], "harmless": result["harmless"], "wrong": len(result["wrong"])}
        print(f"{kind}: {figures[kind]} {result['wrong'][:3]}", flush=True)
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], cwd=TESTS, capture_output=True, text=True, check=False
    ).stdout.strip()
    summary = {"target": "bitflips", "ok": not wrong, "n": options.n, "kinds": figures, "wrong": wrong[:10]}
    print(
        json.dumps({**summary, "seed": options.seed, "commit": commit, "seconds": round(time.monotonic() - began, 1)})
    )
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
