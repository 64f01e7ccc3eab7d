"""Shared fixtures: clusters of real processes, and modules of the tests by their path."""

import gc
import importlib.util
import itertools
import signal
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

TESTS = Path(__file__).parent
GC_THRESHOLDS = (50_000, 20, 20)  # those of a node


def read_slow_tests() -> dict[str, int]:
    """Return the seconds of each entry of `slow_tests.txt`, by FILE or FILE::FUNCTION."""
    lines = (TESTS / "slow_tests.txt").read_text().splitlines()
    return {name: int(seconds) for seconds, name in (line.split() for line in lines if not line.startswith("#"))}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--histories", type=int, default=300, help="random histories of membership (tests/partition)")
    parser.addoption("--histories-from", type=int, default=1, help="the seed of the first one")
    parser.addoption("--fork-nodes", action="store_true", help="start nodes faster (tests/cluster/fork_server.py)")
    parser.addoption("--times", action="store_true", help="print how long the tests of each directory take")


def pytest_configure() -> None:
    """A suite that was started in the background ignores Ctrl-C, and so would every program that it starts."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the slow tests, and start with the longest files so that all workers finish together."""
    slow, seconds = read_slow_tests(), Counter[str]()
    for name, duration in slow.items():
        seconds[name.partition("::")[0]] += duration
    for item in items:
        if item.path.name in slow or f"{item.path.name}::{item.name.partition('[')[0]}" in slow:
            item.add_marker(pytest.mark.slow)
    counts = Counter(item.path for item in items)  # of the other files, those with few tests tend to take longest
    items.sort(key=lambda item: (-seconds[item.path.name], counts[item.path]))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning thousands of test items and modules again and again."""
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """`--times`: print the seconds per directory, summed over all phases and workers."""
    if not config.getoption("times"):
        return
    seconds: dict[str, float] = {}
    for report in itertools.chain(*terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            directory = "/".join(report.nodeid.split("/")[:2])
            seconds[directory] = seconds.get(directory, 0.0) + report.duration
    terminalreporter.section("time by directory")
    terminalreporter.write_line("| directory | seconds |\n|---|---|")
    for directory, total in sorted(seconds.items()):
        terminalreporter.write_line(f"| `{directory}` | {total:.0f} |")
    terminalreporter.write_line(f"| all | {sum(seconds.values()):.0f} |")


def load(path: str) -> ModuleType:
    """A module of the tests by its path below `tests/`, made once.

    By path, because a package `tests` of the environment (the stock client brings one) would hide this directory.
    """
    name = "iotdb_tests_" + path.removeprefix("../").removesuffix(".py").replace("/", "_")
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, TESTS / path)
        assert spec is not None
        assert spec.loader is not None
        module = sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    return sys.modules[name]


@pytest.fixture(scope="session")
def fork_servers() -> Iterator[Any]:
    from iotdb_cluster.cli.local_cluster.loopback import spawn

    with closing(load("cluster/fork_server.py").ForkServers(spawn)) as servers:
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


@pytest.fixture(scope="session")
def processes() -> ModuleType:
    """`tests/cluster/processes.py`."""
    return load("cluster/processes.py")


@pytest.fixture(scope="session")
def replay() -> ModuleType:
    """`tests/conformance/replay.py`."""
    return load("conformance/replay.py")


@pytest.fixture(scope="session")
def memory_tables() -> ModuleType:
    """`tests/tables/select/memory_tables.py`."""
    return load("tables/select/memory_tables.py")


@pytest.fixture(scope="session")
def table_agree() -> ModuleType:
    """`tests/tables/select/agree.py`."""
    return load("tables/select/agree.py")


@pytest.fixture(scope="session")
def random_queries() -> ModuleType:
    """`tests/tables/select/random_queries.py`."""
    return load("tables/select/random_queries.py")


@pytest.fixture(scope="session")
def flips() -> ModuleType:
    """`tests/damage/flips.py`."""
    return load("damage/flips.py")


@pytest.fixture(scope="session")
def membership() -> ModuleType:
    """`tests/cluster/membership.py`."""
    return load("cluster/membership.py")


@pytest.fixture(scope="session")
def durability() -> ModuleType:
    """`tests/cluster/durability.py`."""
    return load("cluster/durability.py")


@pytest.fixture(scope="session")
def failover() -> ModuleType:
    """`tests/cluster/failover.py`."""
    return load("cluster/failover.py")


@pytest.fixture(scope="session")
def rows() -> ModuleType:
    """`tests/cluster/privilege_rows.py`."""
    return load("cluster/privilege_rows.py")


@pytest.fixture(scope="session")
def load_generator() -> ModuleType:
    """`bench/load.py`."""
    return load("../bench/load.py")


@pytest.fixture(scope="session")
def catch_up() -> ModuleType:
    """`bench/catch_up.py`."""
    return load("../bench/catch_up.py")


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A running cluster for the module; `indirect` parameters are those of `Processes` (default: 3 nodes)."""
    made = load("cluster/processes.py").Processes(
        tmp_path_factory.mktemp("cluster"), **getattr(request, "param", {"nodes": 3})
    )
    with made:
        yield made


@pytest.fixture
def new_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Makes clusters for one test, not started yet: a function with the parameters of `Processes`."""
    made: list[Any] = []

    def make(**parameters: Any) -> Any:
        one = load("cluster/processes.py").Processes(tmp_path / f"cluster{len(made)}", **parameters)
        made.append(one)
        return one

    request.node.stash[MADE] = made
    yield make
    for one in made:
        one.stop()


MADE = pytest.StashKey[list[Any]]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With a failure show the end of the nodes' logs."""
    report = yield
    if report.failed:
        clusters = list(item.stash.get(MADE, []))
        clusters += [
            value
            for name, value in getattr(item, "funcargs", {}).items()
            if name == "cluster" and hasattr(value, "tails")
        ]
        for one in clusters:
            report.sections.append(("nodes' logs", one.tails()))
    return report
