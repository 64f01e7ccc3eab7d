"""A simulated cluster with a table and a repository, and a model of the table's rows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from iotdb_cluster.backup.repository.stores import DirectoryStore
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.world import replace_file
from tests.support.simulated_backups import files_below, run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

WEEK_MS = 604_800_000
REPOSITORY = "/repository"


class Bucket:
    """An `ObjectStore`. If it `archives`, chunk files are listed as archived and cannot be read."""

    def __init__(self) -> None:
        self.files: dict[tuple[str, str], bytes] = {}
        self.archives = False
        self.is_full = False

    def chunks(self) -> set[str]:
        return {name for (_, name), data in self.files.items() if data.startswith(b"ITSCHUNK")}

    def get(self, folder: str, name: str) -> bytes:
        if self.archives and name in self.chunks():
            raise OSError("the object is in an archive storage class")
        if (folder, name) not in self.files:
            raise FileNotFoundError(name)
        return self.files[folder, name]

    def put(self, folder: str, name: str, data: bytes) -> None:
        if self.is_full and data.startswith(b"ITSCHUNK"):
            raise OSError("the quota is exceeded")
        self.files[folder, name] = bytes(data)

    def durable_size(self, folder: str, name: str) -> int | None:
        return len(self.files[folder, name]) if (folder, name) in self.files else None

    def names(self, folder: str) -> Iterator[str]:
        return iter(sorted(name for parent, name in self.files if parent == folder))

    def listing(self, folder: str) -> Iterator[tuple[str, int, bool]]:
        archived = self.chunks() if self.archives else ()
        return ((name, len(self.files[folder, name]), name in archived) for name in self.names(folder))

    def delete(self, folder: str, name: str) -> None:
        self.files.pop((folder, name), None)


class Plant(Trial):
    sites = 3

    def __init__(self, nodes: int = 1, replication: int = 1, seed: int = 1, **settings: Any) -> None:
        super().__init__(seed, nodes, replication=replication, partition_interval_ms=WEEK_MS, **settings)
        self.sql, self.tree = SqlSession(self), SqlSession(self, tables=False)
        self.model: dict[tuple[int, str], float] = {}
        self.sql("CREATE DATABASE plant")
        self.sql("CREATE TABLE m (site TAG, v DOUBLE)")

    def write(self, weeks: Iterable[int], rows: int = 10) -> None:
        new = {
            (week * WEEK_MS + row, f"s{row % self.sites}"): self.random.random()
            for week in weeks
            for row in range(rows)
        }
        self.sql("INSERT INTO m VALUES " + ", ".join(str((*key, value)) for key, value in new.items()))
        self.model = self.model | new

    def rows(self, table: str = "m") -> dict[tuple[int, str], float]:
        return {(time, site): value for time, site, value in self.sql(f"SELECT time, site, v FROM {table}")}

    def start(self, command: str, node: int = 1, **arguments: Any) -> None:
        defaults = {"ignore_undo": True} if command == "restore" else {}
        self.send_command(node, command, repository=REPOSITORY, **defaults | arguments)

    def job(self, command: str, node: int = 1, **arguments: Any) -> dict[str, Any]:
        job = run_job(self, command, node, repository=REPOSITORY, **arguments)
        assert not job["failure"], job["failure"]
        return job["result"]

    def failure(self, command: str, node: int = 1, **arguments: Any) -> str:
        return run_job(self, command, node, repository=REPOSITORY, **arguments)["failure"]

    def restored_rows(self, snapshot: str = "") -> dict[tuple[int, str], float]:
        self.sql("DROP DATABASE IF EXISTS copy")
        self.job("restore", snapshot=snapshot, database="plant", new_database="copy")
        return self.rows("copy.m")

    def snapshots(self) -> list[str]:
        return [item["id"] for item in self.send_command(1, "backups", repository=REPOSITORY)["snapshots"]]

    def files(self, folder: str) -> dict[str, bytes]:
        return dict(files_below(self.disk(1), f"{REPOSITORY}/{folder}"))

    def put_files(self, files: dict[str, bytes]) -> None:
        for path, data in files.items():
            self.disk(1).make_directories(path.rpartition("/")[0])
            replace_file(self.disk(1), path, data)

    def chunk_objects(self) -> dict[str, bytes]:
        return {path: data for path, data in self.files("objects").items() if data.startswith(b"ITSCHUNK")}

    def shared_mount(self) -> Any:
        """Return a context in which all nodes see the repository on the disk of node 1."""
        store = DirectoryStore(self.nodes[1].context.world, REPOSITORY)
        return patch("iotdb_cluster.backup.repository.layout.open_store", lambda *_: store)

    @contextmanager
    def stalled(
        self, method: tuple[type, str], command: str, node: int = 1, calls: int = 0, **arguments: Any
    ) -> Iterator[None]:
        """Start a job, and suspend it in a coroutine method, after that many calls, until the block ends."""
        original, entered, resumed = getattr(*method), [], asyncio.Event()

        async def wait_first(*values: Any, **keywords: Any) -> Any:
            entered.append(True)
            if len(entered) > calls:
                await resumed.wait()
            return await original(*values, **keywords)

        with patch.object(*method, wait_first):
            self.start(command, node, **arguments)
            self.until(lambda: len(entered) > calls)
        yield
        resumed.set()


class Fleet(Plant):
    """A plant with more devices, whose shards have files of their own, so that a restore installs them."""

    sites = 8

    def __init__(self, nodes: int = 1, replication: int = 1, seed: int = 1, **settings: Any) -> None:
        super().__init__(nodes, replication, seed, **({"shared_shards_min": 0} | settings))

    def delete(self, site: int, low: int = 0, high: int = 99 * WEEK_MS) -> None:
        self.sql(f"DELETE FROM m WHERE site = 's{site}' AND time >= {low} AND time <= {high}")
        self.model = {key: v for key, v in self.model.items() if not (key[1] == f"s{site}" and low <= key[0] <= high)}

    def expire_before(self, time: int) -> None:
        self.sql(f"ALTER TABLE m SET PROPERTIES TTL = {self.world.clock.wall_ms() - time}")
        self.model = {key: value for key, value in self.model.items() if key[0] >= time}

    def start_stopped(self) -> None:
        for number in self.numbers:
            if not self.is_up(number):
                self.restart(number)
        self.until_serving()

    def is_settled(self) -> bool:
        """Return whether all nodes have joined, and no replica lacks files."""
        state = self.state()
        if len(self.built()) < len(self.numbers) or len(state.nodes) < len(self.numbers) or state.change is not None:
            return False
        return not any(data.store.corrupt for data in self.replicas())

    def replicas(self) -> list[DataGroup]:
        return [machine.data for node in self.built() for machine in node.context.machines.values()]

    def staged_files(self, number: int) -> list[str]:
        return [path for path, _ in self.disk(number).files("/data/data") if "restore" in path]

    def check(self) -> None:
        """Assert that queries return the model's rows, that replicas are equal, and that no staged file remains."""

        def is_quiet() -> bool:
            applied = {(data.number, data.applied) for data in self.replicas()}
            is_swept = not any(map(self.staged_files, self.numbers))
            return self.is_settled() and len(applied) == len(dict(applied)) and is_swept

        end_ms = self.simulation.now_ms + 200_000
        while not is_quiet():
            assert self.simulation.now_ms < end_ms, [data.store.corrupt for data in self.replicas()]
            self.simulation.run_until(300)
        digests = {(data.number, data.digest()) for data in self.replicas()}
        assert len(digests) == len(dict(digests))
        assert self.rows() == self.model
        assert self.sql("SELECT count(v) FROM m") == [(len(self.model),)]
