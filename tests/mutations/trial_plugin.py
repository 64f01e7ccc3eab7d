"""The pytest plugin that runs given batches of tests, and collects each file only when its turn comes."""

import gc
import os
import time
from pathlib import Path

import hypothesis
import msgspec
import pytest

from tests.mutants.trees import failure_line
from tests.mutations.results import Attempt, Outcome, append_attempt

PLAN_VARIABLE = "IOTDB_MUTATIONS_TRIAL"


class TrialPlan(msgspec.Struct, frozen=True):
    """The tests of one pytest run."""

    batches: list[list[str]]
    budget_s: float  # no batch starts later
    attempts_path: str


def pytest_configure(config: pytest.Config) -> None:
    plan = msgspec.json.decode(Path(os.environ[PLAN_VARIABLE]).read_bytes(), type=TrialPlan)
    config.pluginmanager.register(BatchRunner(plan))


class BatchRunner:
    """The hooks that replace pytest's collection and its main loop."""

    def __init__(self, plan: TrialPlan) -> None:
        self._plan = plan
        self._children: dict[pytest.Collector, list] = {}
        self._items: dict[str, dict[str, pytest.Item]] = {}  # by file and id
        self._outcome = Outcome.PASSED
        self._detail = ""

    def pytest_collection(self, session: pytest.Session) -> bool:
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate, hypothesis.Phase.target)
        hypothesis.settings.register_profile("no shrinking", hypothesis.settings(), phases=phases)
        hypothesis.settings.load_profile("no shrinking")
        self._children[session] = [pytest.Package.from_parent(session, path=session.path / "tests")]
        return True

    def _collect(self, session: pytest.Session, file: str) -> dict[str, pytest.Item]:
        """Return the tests of a file. Each directory is collected once, because fixtures belong to its node."""
        if file not in self._items:
            path = session.path / file
            node: pytest.Collector = session
            while node.path != path:
                if node not in self._children:
                    self._children[node] = node.ihook.pytest_make_collect_report(collector=node).result
                node = next(child for child in self._children[node] if path.is_relative_to(child.path))
            self._items[file] = {item.nodeid: item for item in session.genitems(node)}
            session.testscollected += len(self._items[file])  # pytest exits with an error if there are none
            gc.freeze()  # as tests/conftest.py does after a normal collection
        return self._items[file]

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        started = previous = time.monotonic()
        for batch in self._plan.batches:
            items = self._collect(session, batch[0].partition("::")[0])
            # With the session as its successor, the last test ends all fixtures except those of the session.
            successors = iter([*[items[test] for test in batch if test in items][1:], session])
            for test in batch:
                if item := items.get(test):
                    item.ihook.pytest_runtest_protocol(item=item, nextitem=next(successors))
                else:
                    self._note(Outcome.UNUSABLE, "it was not collected")
                now = time.monotonic()
                append_attempt(
                    Path(self._plan.attempts_path), Attempt(test, self._outcome, now - previous, self._detail)
                )
                if self._outcome is Outcome.FAILED:
                    return True
                previous = now
                self._note(Outcome.PASSED, "")
            if previous - started >= self._plan.budget_s:
                break
        return True

    def _note(self, outcome: Outcome, detail: str) -> None:
        if self._outcome is not Outcome.FAILED:
            self._outcome = outcome
            self._detail = detail

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.passed:
            self._note(Outcome.FAILED if report.failed else Outcome.UNUSABLE, failure_line(report.longreprtext))

    pytest_collectreport = pytest_runtest_logreport
