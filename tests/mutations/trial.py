"""Runs batches of tests in one pytest process until the first failure, within limits of time and memory."""

import mmap
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from tests.mutants.trees import failure_line, process_ids, python_in
from tests.mutations import trial_plugin
from tests.mutations.order import Batch
from tests.mutations.reach import RecordedTest
from tests.mutations.results import Attempt, Outcome, decode_attempts

# A test hangs if it takes longer than HANG_BASE_S plus HANG_FACTOR times its recorded duration.
HANG_BASE_S = 60
HANG_FACTOR = 5
RESIDENT_BYTES_MAX = 6 << 30  # for pytest and all its nodes
POLL_S = 0.2
PYTEST_OPTIONS = ("-q", "--tb=short", "--timeout=0", "--fork-nodes", "-p", "no:cacheprovider")


def run_batches(tree: Path, batches: Sequence[Batch], budget_s: float = sys.float_info.max) -> Iterator[Attempt]:
    """Yield the attempt of each test under its key. A failure comes last, after all processes have ended."""
    with tempfile.TemporaryDirectory(dir=tree.parent, prefix="") as name:
        directory = Path(name)
        directory.chmod(0o1777)  # it replaces /tmp, because killed tests leave their files behind
        attempts_path = directory / "attempts"
        attempts_path.touch()
        plan = trial_plugin.TrialPlan([[test.id for test in batch] for batch in batches], budget_s, str(attempts_path))
        (directory / "plan").write_bytes(msgspec.json.encode(plan))
        environment = {**os.environ, "TMPDIR": name, trial_plugin.PLAN_VARIABLE: str(directory / "plan")}
        arguments = ["-m", "pytest", "-p", trial_plugin.__name__, *PYTEST_OPTIONS]

        failure = None
        with (directory / "output").open("w") as output, python_in(tree, arguments, environment, output) as process:
            for attempt in _watch(tree, directory, process, [test for batch in batches for test in batch]):
                if attempt.outcome is Outcome.FAILED:
                    failure = attempt
                    break
                yield attempt
    if failure:
        yield failure


def _watch(tree: Path, directory: Path, process: subprocess.Popen, tests: Sequence[RecordedTest]) -> Iterator[Attempt]:
    """Yield the attempts that a process reports, and a failure of the current test if it dies or exceeds a limit."""
    finished = 0
    offset = 0
    progress_time = time.monotonic()
    while True:
        time.sleep(POLL_S)
        exit_code = process.poll()  # before the read, which then sees everything that an ended process wrote
        lines = (directory / "attempts").read_bytes()[offset:]
        offset += lines.rfind(b"\n") + 1
        for attempt in decode_attempts(lines):
            yield msgspec.structs.replace(attempt, test=tests[finished].key)
            finished += 1
            progress_time = time.monotonic()
        if finished == len(tests) or (finished and exit_code == 0):
            return

        test = tests[finished]
        seconds = time.monotonic() - progress_time
        if exit_code is not None:
            detail = (
                f"pytest exited with {exit_code}: {failure_line((directory / 'output').read_text(errors='replace'))}"
            )
        elif seconds > HANG_BASE_S + HANG_FACTOR * (test.seconds + test.shared_seconds):
            detail = f"it hangs: no result after {seconds:.0f} s"
        elif sum(map(_resident_bytes, process_ids(tree))) > RESIDENT_BYTES_MAX:
            detail = f"it uses more than {RESIDENT_BYTES_MAX >> 20} MiB"
        else:
            continue
        yield Attempt(test.key, Outcome.FAILED, seconds, detail)
        return


def _resident_bytes(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE
    except FileNotFoundError, ProcessLookupError:
        return 0  # the process has exited
