"""The pytest plugin that reads the marks after each test, and saves the record of each finished file."""

import mmap
import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from tests.mutations.bytecode import MARKS_VARIABLE
from tests.mutations.reach import FileRecord, ReachStore, RecordedTest
from tests.mutations.results import Outcome

PLAN_VARIABLE = "IOTDB_MUTATIONS_RECORDING"
BINARY_DIGITS = bytes.maketrans(b"\0\1", b"01")
IS_COLLECTED = pytest.StashKey[bool]()


class RecordingPlan(msgspec.Struct, frozen=True):
    """What one pytest run records, and where."""

    store: str
    tier: str
    stamp: str
    layout: str
    blocks: int
    versions: dict[str, str]  # by test file


class SharedWork(NamedTuple):
    """The collection of a file or the setup of a fixture, which counts for each test that depends on it."""

    marks: int
    seconds: float


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Give this worker and its child processes their own marks, before any instrumented module is imported."""
    plan_path = Path(os.environ[PLAN_VARIABLE])
    plan = msgspec.json.decode(plan_path.read_bytes(), type=RecordingPlan)
    marks_path = plan_path.with_name(f"marks-{os.getpid()}")
    marks_path.write_bytes(bytes(plan.blocks))
    os.environ[MARKS_VARIABLE] = str(marks_path)
    with marks_path.open("r+b") as file:
        early_config.pluginmanager.register(ReachRecorder(plan, mmap.mmap(file.fileno(), 0)))


class ReachRecorder:
    """The hooks of one worker, which runs whole files."""

    def __init__(self, plan: RecordingPlan, marks: mmap.mmap) -> None:
        self._plan = plan
        self._marks = marks
        self._import_marks = 0
        self._shared: dict[str, SharedWork] = {}  # by the name of the file or fixture
        self._broken_paths: list[str] = []
        self._test_counts = Counter[str]()
        self._finished = defaultdict[str, list[RecordedTest]](list)

        # These describe the current test.
        self._test_marks = 0
        self._fixture_seconds = 0.0
        self._outcome = Outcome.PASSED

    def _take_marks(self) -> int:
        marks = self._marks[:]
        self._marks[:] = bytes(len(marks))
        return int(marks.translate(BINARY_DIGITS)[::-1], 2)

    def _save(self, file: str) -> None:
        record = FileRecord(self._plan.versions[file], self._plan.layout, self._finished.pop(file, []))
        ReachStore(Path(self._plan.store)).save(self._plan.tier, file, record)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator:
        self._import_marks |= self._take_marks()
        started = time.monotonic()
        report = yield
        if isinstance(collector, pytest.Module):
            self._shared[collector.nodeid] = SharedWork(self._take_marks(), time.monotonic() - started)
        if not report.passed:
            self._broken_paths.append(collector.nodeid.partition("::")[0])
        return report

    def pytest_collection_modifyitems(self, session: pytest.Session) -> None:
        session.stash[IS_COLLECTED] = True

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if IS_COLLECTED not in session.stash:  # pytest also calls this hook after an interruption
            return
        self._test_counts.update(item.nodeid.partition("::")[0] for item in session.items)
        for file in self._plan.versions:
            if file not in self._test_counts and not file.startswith(tuple(self._broken_paths)):
                self._save(file)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator:
        if fixturedef.scope == "function":
            self._shared.pop(fixturedef.argname, None)  # another file may have a shared fixture of this name
            return (yield)
        self._test_marks |= self._take_marks()
        started = time.monotonic()
        value = yield
        work = self._shared[fixturedef.argname] = SharedWork(self._take_marks(), time.monotonic() - started)
        self._test_marks |= work.marks
        self._fixture_seconds += work.seconds
        return value

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._outcome = Outcome.FAILED if report.failed else Outcome.UNUSABLE

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Generator:
        self._test_marks = self._import_marks
        self._fixture_seconds = 0.0
        self._outcome = Outcome.PASSED
        started = time.monotonic()
        result = yield
        seconds = max(time.monotonic() - started - self._fixture_seconds, 0)

        file = item.nodeid.partition("::")[0]
        shared = [self._shared[name] for name in (file, *item.fixturenames) if name in self._shared]
        marks = self._test_marks | self._take_marks()
        for work in shared:
            marks |= work.marks
        shared_seconds = sum(work.seconds for work in shared)
        test = RecordedTest(item.nodeid, self._plan.stamp, self._outcome, seconds, shared_seconds, f"{marks:x}")
        self._finished[file].append(test)
        if len(self._finished[file]) == self._test_counts[file]:
            self._save(file)
        return result
