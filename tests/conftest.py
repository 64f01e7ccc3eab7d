"""Command-line options, and fixtures for clusters of real processes."""

import gc
import hashlib
import signal
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import lru_cache
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from bench.harness.processes import RELEASED_OFFSET, hold
from iotdb_cluster.cli.local_cluster.loopback import spawn
from tests.support import required_tools
from tests.support.durations import TIERS
from tests.support.fork_server import ForkServers
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.processes import Processes
from tests.support.tiers import Tiers
from tests.support.write_interfaces import Target, reserved_port

GC_THRESHOLDS = (50_000, 20, 20)  # the same as in a node
CACHED_HASHES_MAX = 10_000

pytest.register_assert_rewrite(
    "tests.query.naive_database", "tests.rpc.fake_service", "tests.storage.store_model", "tests.support.log_model"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--histories", type=int, default=300, help="random histories of membership (tests/partition)")
    parser.addoption("--histories-from", type=int, default=1, help="the seed of the first one")
    parser.addoption("--fork-nodes", action="store_true", help="start nodes faster (tests/support/fork_server.py)")
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier (tests/support/tiers.py)")


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(*GC_THRESHOLDS)
    # Hypothesis's own profile for CI would ignore --hypothesis-seed.
    hypothesis.settings.register_profile("seeded", hypothesis.settings.default, derandomize=False)
    hypothesis.settings.load_profile("seeded")
    config.pluginmanager.register(required_tools)
    config.pluginmanager.register(Tiers())
    # A suite started in the background ignores Ctrl-C, and its child processes would too.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionstart() -> None:
    """Reserve the fixed ports of the released samples, before a long-lived outgoing connection can take one."""
    hold(RELEASED_OFFSET)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning thousands of test items and modules again and again."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def cached_password_hashes() -> Iterator[None]:
    """Compute each scrypt hash once in this process. Simulated nodes draw the same salts in many tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hashlib, "scrypt", lru_cache(CACHED_HASHES_MAX)(hashlib.scrypt))
        yield


@pytest.fixture(scope="session")
def fork_servers() -> Iterator[ForkServers]:
    with closing(ForkServers(spawn)) as servers:
        yield servers


@pytest.fixture(scope="module", autouse=True)
def fork_nodes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Apply `--fork-nodes`, except to modules marked `never_fork`."""
    with pytest.MonkeyPatch.context() as patch:
        if request.config.getoption("fork_nodes") and not request.node.get_closest_marker("never_fork"):
            patch.setattr(
                "iotdb_cluster.cli.local_cluster.loopback.spawn", request.getfixturevalue("fork_servers").spawn
            )
        yield


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    """A running cluster for the module; `indirect` parameters are those of `Processes` (default: 3 nodes)."""
    processes = Processes(tmp_path_factory.mktemp("cluster"), **getattr(request, "param", {"nodes": 3}))
    with processes:
        yield processes


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """One node with all write interfaces, shared by the tests of a module."""
    with reserved_port() as port, reserved_port() as postgres_port:
        keys = {"enable_mqtt_service": "true", "mqtt_port": port}
        keys |= {"enable_postgres_port": "true", "postgres_port": postgres_port}
        with Processes(tmp_path_factory.mktemp("writes"), nodes=1, **keys) as cluster:
            node = Target(cluster, port)
            with closing(node.admin):
                yield node
        assert cluster.complaints() == []


@pytest.fixture(scope="module")
def postgres(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresNode]:
    """One node with the PostgreSQL port and the table database `plant`, shared by the tests of a module."""
    with postgres_node(tmp_path_factory.mktemp("postgres")) as node:
        yield node
    assert node.cluster.complaints() == [], node.cluster.tails(100)


@pytest.fixture
def new_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Processes]]:
    """A factory for unstarted clusters, with the parameters of `Processes`. They are stopped after the test."""
    clusters: list[Processes] = []

    def make(**parameters: Any) -> Processes:
        processes = Processes(tmp_path / f"cluster{len(clusters)}", **parameters)
        clusters.append(processes)
        return processes

    request.node.stash[TEST_CLUSTERS] = clusters
    yield make
    for processes in clusters:
        processes.stop()


TEST_CLUSTERS = pytest.StashKey[list[Processes]]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the end of the nodes' logs to the report of a failed test."""
    report = yield
    if report.failed:
        clusters = list(item.stash.get(TEST_CLUSTERS, []))
        clusters += [
            value
            for name, value in getattr(item, "funcargs", {}).items()
            if name == "cluster" and hasattr(value, "tails")
        ]
        for processes in clusters:
            report.sections.append(("nodes' logs", processes.tails()))
    return report
