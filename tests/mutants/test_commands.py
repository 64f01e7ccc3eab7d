"""Runs the suites of mutants that are not pytest commands, so that `make ci` finds their bugs too."""

import shlex
import subprocess
import sys

import pytest

from tests.mutants import run as runner


@pytest.mark.slow
@pytest.mark.timeout(runner.SUITE_TIMEOUT_S)
def test_suites_that_are_not_pytest_commands_pass() -> None:
    for suite in sorted({mutant.ci_suite for mutant in runner.load_mutants()}):
        if suite[: len(runner.PYTEST)] != runner.PYTEST:
            run = subprocess.run(
                [sys.executable, *suite[1:]], cwd=runner.ROOT, capture_output=True, text=True, check=False
            )
            assert run.returncode == 0, f"{shlex.join(suite)}\n{runner.tail(run.stdout + run.stderr)}"
