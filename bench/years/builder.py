"""Builds each installation once, and runs copies of it, so that no part sees the changes of another."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from bench.harness.launcher import this_server
from bench.years.history import COLUMNS, DATABASE, History, table_name
from bench.years.installation import Installation, now_ms, retry
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE

NODE_MEMORY_MIB = 1_024
REPLICATION = 3
HISTORY_FILE = "history.json"
REQUEST_SHARDS_MAX = 500
REQUEST_ROWS_MAX = 20_000
FLUSH_SHARDS = 5_000  # an unflushed shard takes much more memory than a flushed one
OWN_FILE_FLUSH_SHARDS = 3  # a flush of more small shards writes one shared file


def _copy(source: Path, target: Path) -> None:
    # Unlike shutil, cp keeps the holes of log segments.
    subprocess.run(["cp", "-a", "--reflink=auto", "--sparse=always", source, target], check=True)


def _stored_history(directory: Path) -> History:
    return msgspec.json.decode((directory / HISTORY_FILE).read_bytes(), type=History)


def _load(installation: Installation, partitions: range) -> None:
    """Write and flush the rows of all tables in these partitions."""
    history = installation.history
    step = max(1, min(REQUEST_SHARDS_MAX, REQUEST_ROWS_MAX // history.devices))
    flush_shards = FLUSH_SHARDS
    if history.has_own_files:
        step = flush_shards = OWN_FILE_FLUSH_SHARDS
    unflushed_shards = 0
    for table in range(history.tables):
        for first in range(0, len(partitions), step):
            batch = partitions[first : first + step]
            retry(partial(installation.write, history.lines(table, batch)))
            unflushed_shards += len(batch)
            if unflushed_shards >= flush_shards:
                installation.flush()
                unflushed_shards = 0
    installation.flush()


class Builder:
    """The stopped installations in a directory, which has a subdirectory for each shape and number of partitions."""

    def __init__(self, directory: Path, checkout: Path | None, options: argparse.Namespace) -> None:
        self._directory = directory
        self._checkout = checkout
        self._options = options

    def _history(self, nodes: int, tables: int, devices: int, partitions: int, *, has_own_files: bool) -> History:
        interval_s = self._options.partition_interval
        end_partition = now_ms() // (1_000 * interval_s)
        return History(nodes, tables, devices, partitions, has_own_files, interval_s, self._options.seed, end_partition)

    def with_shards(self, shards: int, nodes: int = 1) -> History:
        """Return the history of small tables that gives each node at least this many shards on average."""
        options = self._options
        partitions = -(-shards * nodes // (options.tables * min(nodes, REPLICATION)))
        return self._history(nodes, options.tables, options.devices, partitions, has_own_files=False)

    def with_partitions(self, partitions: int) -> History:
        """Return the history of one small table."""
        return self._history(1, 1, self._options.devices, partitions, has_own_files=False)

    def with_files(self, files: int) -> History:
        """Return the history of one table with a file for each partition."""
        return self._history(1, 1, self._options.fleet_devices, files, has_own_files=True)

    @contextmanager
    def running(self, history: History, **settings: object) -> Iterator[Installation]:
        """Run a copy of an installation with additional settings. Check its rows when the block ends."""
        built = self._built(history)
        with tempfile.TemporaryDirectory(prefix="copy-", dir=self._directory) as scratch:
            copy = Path(scratch, "cluster")
            _copy(built, copy)
            for file in copy.glob(f"node*/conf/{CLUSTER_FILE}"):
                file.write_text(file.read_text() + "".join(f"{key}={value}\n" for key, value in settings.items()))
            with self._started(copy, _stored_history(built), **settings) as installation:
                installation.settle()
                yield installation
                installation.check()

    @contextmanager
    def _started(self, directory: Path, history: History, **settings: object) -> Iterator[Installation]:
        # A scrub would begin a minute after the start, in the middle of a measurement.
        settings |= {
            "node_memory_mb": NODE_MEMORY_MIB,
            "partition_interval": history.interval_s,
            "scrub_interval_ms": 0,
        }
        with this_server(history.nodes, directory, self._checkout, **settings) as server:
            try:
                yield Installation(server.processes, history, self._options.quiet_s)
            except Exception:
                print(server.processes.tails(), file=sys.stderr)  # the directory is about to be deleted
                raise

    def _built(self, history: History) -> Path:
        """Return the directory of an installation. A missing one is built from the longest shorter one, if any."""
        source = self._checkout.name if self._checkout else "here"  # a release cannot read the files of a later one
        layout = "own" if history.has_own_files else "shared"
        shape = f"{history.nodes}n-{history.tables}t-{history.devices}d-{layout}-{history.interval_s}s-{history.seed}"
        family = self._directory / f"{source}-{shape}"
        built = family / str(history.partition_count)
        if built.exists():
            return built

        began = time.monotonic()
        print(f"building {built}", file=sys.stderr, flush=True)
        family.mkdir(exist_ok=True)
        counts = [int(path.name) for path in family.iterdir() if path.name.isdecimal()]
        kept_count = max((count for count in counts if count < history.partition_count), default=0)
        with tempfile.TemporaryDirectory(prefix="build-", dir=self._directory) as scratch:
            unfinished = Path(scratch, "cluster")
            if kept_count:
                _copy(family / str(kept_count), unfinished)
                history = replace(_stored_history(unfinished), partition_count=history.partition_count)
            self._build(unfinished, history, kept_count)
            shutil.move(unfinished, built)
        print(f"built in {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
        return built

    def _build(self, directory: Path, history: History, kept_count: int) -> None:
        """Add the partitions before the newest `kept_count`, which the directory already has."""
        with self._started(directory, history) as installation:
            if not kept_count:
                installation.execute(f"CREATE DATABASE {DATABASE}")
                for table in range(history.tables):
                    installation.execute(f"CREATE TABLE {DATABASE}.{table_name(table)} ({COLUMNS})")
            _load(installation, history.partitions[: history.partition_count - kept_count])
            installation.check_history(history.tables - 1)
            installation.settle()
        (directory / HISTORY_FILE).write_bytes(msgspec.json.encode(history))
