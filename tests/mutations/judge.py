"""Decides whether the tests find a mutation."""

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from tests.mutations.bytecode import planted
from tests.mutations.functions import digest_of
from tests.mutations.order import Batch, order_tests
from tests.mutations.reach import Reach, RecordedTest
from tests.mutations.results import Attempt, AttemptLog, Outcome
from tests.mutations.sample import Mutation
from tests.mutations.trial import run_batches


class Status(StrEnum):
    """What is known about a mutation."""

    FOUND = "found"
    NOT_REACHED = "not_reached"
    SURVIVED = "survived"  # all tests that reach it
    SURVIVED_BUDGET = "survived_budget"


@dataclass(frozen=True)
class Verdict:
    """The state of a mutation after the attempts so far."""

    status: Status
    seconds: float  # of its tests in all runs, without the start of pytest and without confirmations
    passed: int
    left: int
    unusable: list[Attempt]
    failure: Attempt | None


def verdict_of(tests: Collection[RecordedTest], log: AttemptLog) -> Verdict:
    """Sum up the attempts of these tests. Those of other files and of earlier recordings do not count."""
    attempts = [log.attempts[test.key] for test in tests if test.key in log.attempts]
    failure = next((attempt for attempt in attempts if attempt.outcome is Outcome.FAILED), None)
    left = len(tests) - len(attempts)
    if failure:
        status = Status.FOUND
    elif left:
        status = Status.SURVIVED_BUDGET
    else:
        status = Status.SURVIVED if tests else Status.NOT_REACHED
    passed = sum(attempt.outcome is Outcome.PASSED for attempt in attempts)
    unusable = [attempt for attempt in attempts if attempt.outcome is Outcome.UNUSABLE]
    return Verdict(status, sum(attempt.seconds for attempt in attempts), passed, left, unusable, failure)


class Judge:
    """The runner of the tests that have not been tried on a mutation. `code_version` identifies the unmutated tree."""

    def __init__(self, reach: Reach, results: Path, budget_s: float, code_version: str) -> None:
        self._reach = reach
        self._results = results
        self._budget_s = budget_s
        self._controls = AttemptLog(results / f"unmutated-{code_version}.jsonl")

    def judge(self, tree: Path, mutation: Mutation) -> Verdict:
        shares = self._reach.tests_of(mutation)
        log = AttemptLog(self._results / f"{mutation.id}-{mutation.function.digest}.jsonl")
        batches = order_tests(mutation.function.file, shares)

        # A test that found the mutation before it was recorded again probably still does.
        finders = {key.rpartition("@")[0] for key, attempt in log.attempts.items() if attempt.outcome is Outcome.FAILED}
        batches.sort(key=lambda batch: not any(test.id in finders for test in batch))

        while (
            verdict := verdict_of(shares, log)
        ).status is Status.SURVIVED_BUDGET and verdict.seconds < self._budget_s:
            batches = [left for batch in batches if (left := [test for test in batch if test.key not in log.attempts])]
            with planted(tree, mutation):
                for attempt in run_batches(tree, batches, self._budget_s - verdict.seconds):
                    if attempt.outcome is not Outcome.FAILED:
                        log.add(attempt)
            if attempt.outcome is Outcome.FAILED:
                suspect = next(test for test in shares if test.key == attempt.test)
                log.add(self._confirm(tree, mutation, suspect, attempt))
        return verdict

    def _confirm(self, tree: Path, mutation: Mutation, test: RecordedTest, failure: Attempt) -> Attempt:
        """Accept a failure only if the same run passes without the mutation, and fails again with it.

        The test runs alone, and otherwise after the earlier tests of its file, on which it may depend.
        """
        in_file = self._reach.file_up_to(test)
        for batch in ([test], in_file) if len(in_file) > 1 else ([test],):
            if not self._passes_unmutated(tree, batch):
                reason = "it also fails without the mutation"
                continue
            with planted(tree, mutation):
                *_, last = run_batches(tree, [batch])
            if last.outcome is Outcome.FAILED:
                return Attempt(test.key, Outcome.FAILED, failure.seconds, last.detail)
            reason = "the failure does not repeat"
        return Attempt(test.key, Outcome.UNUSABLE, failure.seconds, f"{reason}: {failure.detail}")

    def _passes_unmutated(self, tree: Path, batch: Batch) -> bool:
        key = f"{batch[-1].id}@{digest_of([test.key for test in batch])}"
        if key not in self._controls.attempts:
            *_, last = run_batches(tree, [batch])
            self._controls.add(Attempt(key, last.outcome, last.seconds, last.detail))
        return self._controls.attempts[key].outcome is Outcome.PASSED
