"""A store that fails or lies from any request of a backup and a prune on never costs a snapshot that should stay."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.repository import layout, locks
from iotdb_cluster.backup.repository.stores import DirectoryStore
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.runtime import s3
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.faulty_s3 import FaultyS3, Response, faulty_s3, s3_error
from tests.support.memory_s3 import BUCKET, MemoryS3, memory_s3
from tests.support.simulated_backups import files_below

S3 = f"s3://{BUCKET}/r"
KEPT = 3
ATTEMPTS = 3  # of a request
DURATIONS = 1, 1, 2, ATTEMPTS, 7, 20  # of a fault, in requests
SAMPLED_CALLS = 6
CASES_PER_CLUSTER = 30
RESPONSE_FAULTS = (
    "proxy 404",
    "wrong NoSuchKey",
    "empty listing",
    "empty bucket",
    "cut body",
    "server error",
    "denied",
    "lost response",
)
FAULTS = (*RESPONSE_FAULTS, "late listing", "omitted snapshot", "unmounted")
STORE_METHODS = "get", "put", "durable_size", "names", "listing", "delete"
Files = dict[str, bytes]  # by their keys in the bucket


class Fault:
    """A fault that begins at the store's call `first`, counted from 0. Late and omitted names stay so to the end."""

    def __init__(self, kind: str, first: int, rng: Random, kept_ids: list[str]) -> None:
        self.kind = kind
        self.first = first
        self.duration = rng.choice(DURATIONS)
        self.calls = self.requests = 0
        self._omitted_id = rng.choice(kept_ids)
        self._late_folders = rng.choice([("",), ("snapshots", "spares", "pending", "generations")])
        self._late_keys: set[str] = set()

    @property
    def is_active(self) -> bool:
        return self.calls > self.first and self.requests < self.duration

    def notice_upload(self, folder: str, key: str) -> None:
        if self.kind == "late listing" and self.calls > self.first and folder.startswith(self._late_folders):
            self._late_keys.add(key)

    def hides(self, key: str) -> bool:
        is_omitted = self.kind == "omitted snapshot" and self.calls > self.first and key.endswith(self._omitted_id)
        return is_omitted or key in self._late_keys

    def respond(self, method: str, path: str, forward: Callable[[], Response]) -> Response | None:
        kind = self.kind if self.is_active else ""
        self.requests += 1
        match kind:
            case "proxy 404":
                return Response(404, b"404 page not found\n")
            case "empty listing" | "empty bucket" if "list-type" in path:
                return Response(200, b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>")
            case "wrong NoSuchKey" | "empty bucket" if method != "PUT":
                return s3_error(404, "NoSuchKey")
            case "cut body":
                return forward()._replace(is_cut=True)
            case "server error":
                return s3_error(503, "ServiceUnavailable")
            case "denied":
                return s3_error(403, "AccessDenied")
            case "lost response":
                forward()
                return None
        return forward()


class DirectStore:
    """The objects of an S3 server without the cost of HTTP. `read` collects those that were downloaded."""

    def __init__(self, objects: Files, fault: Fault | None = None) -> None:
        self._objects = objects
        self._fault = fault
        self.read: Files = {}

    def get(self, folder: str, name: str) -> bytes:
        if (key := posixpath.join("r", folder, name)) not in self._objects:
            raise FileNotFoundError(key)
        self.read[key] = self._objects[key]
        return self._objects[key]

    def put(self, folder: str, name: str, data: bytes) -> None:
        self._objects[key := posixpath.join("r", folder, name)] = bytes(data)
        if self._fault:
            self._fault.notice_upload(folder, key)

    def durable_size(self, folder: str, name: str) -> int | None:
        data = self._objects.get(posixpath.join("r", folder, name))
        return None if data is None else len(data)

    def listing(self, folder: str) -> Iterator[tuple[str, int, bool]]:
        for key, data in sorted(self._objects.items()):
            if key.startswith(f"r/{folder}/") and not (self._fault and self._fault.hides(key)):
                yield key.removeprefix(f"r/{folder}/"), len(data), False

    def names(self, folder: str) -> Iterator[str]:
        return (name for name, _, _ in self.listing(folder))

    def delete(self, folder: str, name: str) -> None:
        self._objects.pop(posixpath.join("r", folder, name), None)


class FaultyStore:
    """Sends the calls that a fault concerns through the real S3 client and the proxy, and the others directly."""

    def __init__(self, client: s3.S3Store, objects: Files, fault: Fault) -> None:
        self._client = client
        self._direct = DirectStore(objects, fault)
        self._fault = fault

    def __getattr__(self, name: str) -> Any:
        self._fault.calls += 1
        is_concerned = self._fault.is_active and self._fault.kind in RESPONSE_FAULTS
        return getattr(self._client if is_concerned else self._direct, name)


class Servers(NamedTuple):
    bucket: MemoryS3
    proxy: FaultyS3
    client: s3.S3Store


class Site(Plant):
    """A plant with four snapshots that each have other rows, and with further rows for a fifth."""

    def __init__(self, servers: Servers, location: str) -> None:
        super().__init__()
        self._servers = servers
        self._location = location
        self._objects: Files = {}
        self._restored: dict[str, Files] = {}  # the files from which a snapshot has been restored correctly
        self.models = {}
        with patch.object(layout, "open_store", lambda *_: DirectStore(self._objects)):
            for week in range(KEPT + 1):
                self.write([week])
                self.models[self.job("backup")["snapshot"]] = self.model
                self.job("prune")  # each has objects of another generation
        self.write([KEPT + 1])
        self._initial_files = dict(self._objects)

    def outcome(self, command: str, **arguments: Any) -> dict[str, Any]:
        self.send_command(1, command, repository=self._location, **arguments)
        while not (job := self.send_command(1, "job"))["ended"]:
            self.simulation.run_until(20)
        return job

    def all_files(self) -> Files:
        if self._location == S3:
            return dict(self._objects)
        root = "/volume" if self.disk(1).exists("/volume") else REPOSITORY
        return {path.replace(root, "r", 1): data for path, data in files_below(self.disk(1), root)}

    @contextmanager
    def _in_bucket(self, fault: Fault) -> Iterator[None]:
        self._objects = self._servers.bucket.objects = dict(self._initial_files)
        store = FaultyStore(self._servers.client, self._objects, fault)
        self._servers.proxy.fault = fault.respond
        with patch.object(layout, "open_store", lambda *_: store):
            yield

    @contextmanager
    def _on_volume(self, fault: Fault) -> Iterator[None]:
        def set_mounted(is_mounted: bool) -> None:
            if is_mounted and disk.exists("/volume"):
                if disk.exists(REPOSITORY):
                    disk.remove_tree(REPOSITORY)  # the volume hides what was written to its mount point
                disk.rename("/volume", REPOSITORY)
            elif not is_mounted and not disk.exists("/volume"):
                disk.rename(REPOSITORY, "/volume")

        def counted(method: Callable[..., Any]) -> Callable[..., Any]:
            def call(*arguments: Any) -> Any:
                fault.calls += 1
                set_mounted(not fault.is_active)
                fault.requests += fault.is_active
                return method(*arguments)

            return call

        disk = self.disk(1)
        self.put_files({REPOSITORY + key[1:]: data for key, data in self._initial_files.items()})
        with patch.multiple(DirectoryStore, **{name: counted(getattr(DirectoryStore, name)) for name in STORE_METHODS}):
            yield
        set_mounted(True)
        disk.remove_tree(REPOSITORY)

    def run_with(self, fault: Fault) -> bool:
        """Back up and prune, and check the repository. Return whether both have succeeded."""
        with self._in_bucket(fault) if self._location == S3 else self._on_volume(fault):
            backup = self.outcome("backup")
            files = self.all_files()
            prune = self.outcome("prune", keep_last=KEPT)
            remaining = self.all_files()
        case = fault.kind, fault.first, fault.duration, backup["failure"], prune["failure"]
        assert "internal error" not in backup["failure"] + prune["failure"], case
        if "nothing was pruned" in prune["failure"]:
            assert {key for key in files if key.startswith(("r/objects/", "r/snapshots/"))} <= remaining.keys(), case
        present = {posixpath.basename(key) for key in remaining if key.startswith("r/snapshots/")}
        added = [backup["result"]["snapshot"]] if backup["result"] else list(present.difference(self.models))
        assert present.issuperset([*self.models, *added][-KEPT:]), case

        has_succeeded = not backup["failure"] and not prune["failure"]
        store = DirectStore(remaining)
        with patch.object(layout, "open_store", lambda *_: store):
            for snapshot_id in sorted(present):
                self._check_restore(snapshot_id, store, remaining, case)
            if not has_succeeded:  # both must continue without an operator's help
                assert not self.outcome("backup")["failure"] + self.outcome("prune", keep_last=1)["failure"], case
        return has_succeeded

    def _check_restore(self, snapshot_id: str, store: DirectStore, files: Files, case: object) -> None:
        """Restore a snapshot, unless all that an earlier restore of it has read is unchanged."""
        if snapshot_id in self._restored and self._restored[snapshot_id].items() <= files.items():
            return
        store.read.clear()
        assert not self.outcome("restore", snapshot=snapshot_id, database="plant", new_database="copy")["failure"], case
        assert self.rows("copy.m") == self.models.get(snapshot_id, self.model), case
        self.sql("DROP DATABASE copy")
        self.sql("PURGE UNDO")
        self._restored[snapshot_id] = {
            key: data for key, data in store.read.items() if key.startswith("r/objects/") or key.endswith(snapshot_id)
        }


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with (
        memory_s3() as bucket,
        faulty_s3() as proxy,
        patch.dict("os.environ", AWS_MAX_ATTEMPTS=str(ATTEMPTS)),
        patch.object(s3, "RETRY_PAUSES", Backoff(0, 0)),
        patch.object(locks, "STALE_S", 2),
    ):
        yield Servers(bucket, proxy, s3.S3Store(BUCKET, "r", 60, len))


def sweep(servers: Servers, kind: str, choose: Callable[[Random, range], Sequence[int]]) -> None:
    """Inject a fault at the chosen calls. Each cluster takes only a few, because its log of backups grows."""
    rng = Random(kind)
    remaining: list[int] | None = None
    while remaining != []:
        with Site(servers, REPOSITORY if kind == "unmounted" else S3) as site:
            kept_ids = list(site.models)[1 - KEPT :]
            never = Fault(kind, 1 << 30, rng, kept_ids)
            assert site.run_with(never)
            assert never.calls > 50
            remaining = remaining or list(choose(rng, range(never.calls)))
            for first in remaining[:CASES_PER_CLUSTER]:
                site.run_with(Fault(kind, first, rng, kept_ids))
            del remaining[:CASES_PER_CLUSTER]


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAULTS)
def test_a_fault_at_some_requests(servers: Servers, kind: str) -> None:
    sweep(servers, kind, lambda rng, calls: rng.sample(calls, SAMPLED_CALLS))


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAULTS)
def test_a_fault_at_each_request(servers: Servers, kind: str) -> None:
    sweep(servers, kind, lambda _, calls: calls)
