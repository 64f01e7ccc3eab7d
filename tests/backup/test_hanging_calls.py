"""With real threads, each call to a repository or receiver fails or hangs in turn. The node goes on, and says so."""

import math
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.common.nodetool import Backup
from iotdb_cluster.runtime import outside_calls, world
from iotdb_cluster.runtime.cancellation import current_work
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from tests.query import loop_monitor
from tests.query.loop_monitor import WatchedNode
from tests.support.commands import run_iotdb
from tests.support.message_sinks import SmtpSink, WebhookSink
from tests.support.processes import Processes
from tests.support.write_interfaces import until

pytestmark = pytest.mark.slow

PATIENCE_S = 60
FILE_CALLS = (
    "open",
    "open_read_only",
    "exists",
    "list",
    "make_directories",
    "rename",
    "remove",
    "sync_directory",
    "device",
)
JOBS = {
    "backup": ("backup", "--repository", "{}/repository"),
    "prune": ("prune", "--repository", "{}/repository", "--keep-last", "1"),
    "verify": ("verify", "--repository", "{}/repository"),
    "restore": ("restore", "--repository", "{}/repository", "--database", "plant", "--as", "copy{}"),
    "copy": ("backup", "{}/copy{}"),
    "restore_copy": ("restore", "{}/copy", "--database", "plant", "--as", "copy{}"),
}


class Mount:
    """A directory in which the call with the number `faulty`, and from then on every call, raises or hangs."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = str(directory)
        self.calls = 0
        self.faulty = math.inf
        self.hangs = False
        self.times_out = True
        self._recovered = threading.Event()
        for name in FILE_CALLS:
            monkeypatch.setattr(world.RealFileSystem, name, self._with_faults(getattr(world.RealFileSystem, name)))

    def _with_faults(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(files: Any, path: str, *args: Any, **options: Any) -> Any:
            if not path.startswith(self.directory):
                return method(files, path, *args, **options)
            self._count()
            result = method(files, path, *args, **options)
            for name in ("read", "write", "sync", "size") if method.__name__.startswith("open") else ():
                setattr(result, name, partial(self._call_file, getattr(result, name)))
            return result

        return call

    def _call_file(self, method: Callable[..., Any], *args: Any) -> Any:
        self._count()
        return method(*args)

    def _count(self) -> None:
        assert threading.current_thread().name != "watched node", "the event loop has called the mount"
        self.calls += 1
        if self.calls > self.faulty:
            if not self.hangs:
                raise RuntimeError("planted")
            if self.times_out:  # only this call's limit is shortened, so that a slow machine fails no other
                current_work().limit_s = 0
            self._recovered.wait()

    @contextmanager
    def failing(self, after: int, *, hangs: bool) -> Iterator[None]:
        self._recovered = threading.Event()
        self.calls, self.faulty, self.hangs = 0, after, hangs
        try:
            yield
        finally:
            self.faulty = math.inf
            self._recovered.set()


class Site:
    """A node in this process, with a table that gains a row whenever `write` is called."""

    def __init__(self, cluster: Processes, node: WatchedNode) -> None:
        self._member = cluster.member(1)
        self.node = node
        self.rows = 0
        self.sql("CREATE DATABASE IF NOT EXISTS plant; CREATE TABLE plant.m (v INT32)")
        self.write()

    def sql(self, statement: str) -> str:
        done = run_iotdb("sql", "--port", self._member.client_port, "--tables", "--format", "csv", "-e", statement)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def write(self) -> None:
        self.rows += 1
        self.sql(f"INSERT INTO plant.m VALUES ({self.rows}, 1)")

    def nodetool(self, *words: object) -> str:
        """Run a command, and return its error, if any."""
        done = run_iotdb("nodetool", "-p", self._member.nodetool_port, *words)
        return done.stdout + done.stderr if done.returncode else ""

    def begin(self, request: Backup) -> None:
        """Start a job without waiting for it."""
        NodetoolClient("127.0.0.1", self._member.nodetool_port).send_or_exit(request)

    def schedule(self) -> str:
        done = run_iotdb("nodetool", "-p", self._member.nodetool_port, "schedule")
        return done.stdout + done.stderr

    def problems(self) -> str:
        return run_iotdb("doctor", "-p", self._member.nodetool_port).stdout


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mount:
    monkeypatch.setattr(outside_calls, "CHECK_S", 0.02)
    (tmp_path / "mount").mkdir()
    return Mount(tmp_path / "mount", monkeypatch)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    def with_messenger() -> world.World:
        real = world.real_world()
        return replace(real, messenger=NetworkMessenger(real.workers, webhook_timeout_s=1, service_timeout_s=1))

    monkeypatch.setattr(loop_monitor, "real_world", with_messenger)
    with Processes(tmp_path / "node", 1, 1) as cluster:
        pass
    with WatchedNode(cluster.member(1).directory) as node:
        yield Site(cluster, node)
    assert node.has_stopped_cleanly


def sweep(site: Site, mount: Mount, job: str, samples: int) -> None:
    """Break the mount at some calls of a job, or at all. Afterwards the same job must work, and lose nothing."""
    numbers = count()

    def run() -> str:
        number = next(numbers)
        error = site.nodetool(
            *(word.format(mount.directory, number) if "{}/" in word else word.format(number) for word in JOBS[job])
        )
        if error and job.startswith("restore"):
            site.nodetool("abort-restore", "--database", "plant", "--as", f"copy{number}")
        return error

    def prepare() -> None:
        site.write()
        if job == "prune":
            assert not site.nodetool("backup", "--repository", f"{mount.directory}/repository")

    assert not site.nodetool("backup", "--repository", f"{mount.directory}/repository")
    assert not site.nodetool("backup", f"{mount.directory}/copy")
    prepare()
    mount.calls = 0
    assert not run()
    positions = [(position, hangs) for position in range(mount.calls) for hangs in (False, True)]
    errors = set()
    for position, hangs in Random(job).sample(positions, min(samples, len(positions))):
        prepare()
        with mount.failing(position, hangs=hangs):
            error = run()
            site.write()
        assert not error or ("does not respond" if hangs else "planted") in error
        errors.add(bool(error))
    assert True in errors

    assert not run()
    assert not site.nodetool("backup", "--repository", f"{mount.directory}/repository")
    assert not site.nodetool("verify", "--repository", f"{mount.directory}/repository")
    assert not site.nodetool(
        "restore", "--repository", f"{mount.directory}/repository", "--database", "plant", "--as", "last"
    )
    assert site.sql("SELECT count(*) FROM last.m").split()[1] == str(site.rows)


@pytest.mark.parametrize("job", ["backup", "copy"])
def test_some_calls_of_a_job_fail_or_hang(site: Site, mount: Mount, job: str) -> None:
    sweep(site, mount, job, 3)


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("job", JOBS)
def test_many_calls_of_a_job_fail_or_hang(site: Site, mount: Mount, job: str) -> None:
    sweep(site, mount, job, int(os.environ.get("FAULTY_CALLS", 20)))


def test_a_hung_schedule_is_reported_and_blocks_neither_another_place_nor_a_stop(
    site: Site, mount: Mount, tmp_path: Path
) -> None:
    def schedule(directory: object) -> None:
        assert not site.nodetool(
            "set-schedule", "--repository", f"{directory}/repository", "--every", "1s", "--keep-last", 9
        )

    def has_snapshot(directory: object) -> bool:
        return until(lambda: any(Path(f"{directory}/repository/snapshots").glob("*")), PATIENCE_S)

    schedule(mount.directory)
    assert has_snapshot(mount.directory)
    with mount.failing(0, hangs=True):
        assert until(
            lambda: re.search("backup schedule is overdue|scheduled backup has failed", site.problems()), PATIENCE_S
        )
        assert f"{mount.directory}/repository does not respond" in site.schedule()
        schedule(tmp_path / "other")
        assert has_snapshot(tmp_path / "other")
        assert not site.nodetool("end-schedule")

        mount.times_out = False
        for ending in (partial(site.nodetool, "job", "--cancel"), site.node.stop):
            calls = mount.calls
            site.begin(Backup(repository=f"{mount.directory}/repository"))
            assert until(lambda calls=calls: mount.calls > calls, PATIENCE_S)
            ending()
        assert site.node.has_stopped_cleanly


def test_hung_receivers_are_reported_and_block_neither_others_nor_a_stop(site: Site) -> None:
    with WebhookSink() as hung, SmtpSink() as mail, WebhookSink() as working:
        for name, sink in {"hung": hung, "mail": mail, "working": working}.items():
            site.sql(f"CREATE RECEIVER {name} URL '{sink.url}'")
        hung.hangs = mail.hangs = True  # only now, because CREATE RECEIVER tries the mail server
        site.sql("CREATE ALERT plant.high ON plant.m WHEN v > 5 FOR 1s NOTIFY hung, mail, working")
        site.sql("INSERT INTO plant.m VALUES (now() - 5s, 9), (now(), 9)")
        assert until(lambda: working.bodies, PATIENCE_S)
        for name in ("hung", "mail"):
            assert until(lambda name=name: f"receiver {name} have failed" in site.problems(), PATIENCE_S)
        site.write()
        site.node.stop()
        assert site.node.has_stopped_cleanly
