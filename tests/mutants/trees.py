"""Copies the working tree and runs tests in the copies, for planted bugs and generated mutations."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import IO

ROOT = Path(__file__).parents[2]
TAIL_LINES = 40  # lines of output shown after an unexpected result
FAILURE_CHARS_MAX = 200
TREE_VARIABLE = "IOTDB_MUTANTS_OF"  # identifies the processes of a suite, including those in other sessions


_cancelled_trees: set[Path] = set()


def copy_working_tree(target: Path) -> None:
    """Copy the files that git does not ignore and their bytecode, and link the virtual environments."""
    command = ["git", "ls-files", "-coz", "--exclude-standard"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout.decode()
    paths = [Path(name) for name in listing.split("\0") if (ROOT / name).is_file()]
    for path in paths:
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / path, target / path)  # keeps the modification time, so the bytecode stays valid
    for cache in {path.parent / "__pycache__" for path in paths}:
        if (ROOT / cache).is_dir():
            shutil.copytree(ROOT / cache, target / cache)
    for environment in (".venv", ".venv-client"):
        if (ROOT / environment).exists():
            (target / environment).symlink_to((ROOT / environment).resolve())


@contextmanager
def python_in(
    tree: Path, arguments: Sequence[str], environment: Mapping[str, str], output: IO[str] | None
) -> Iterator[subprocess.Popen[bytes]]:
    """Start this interpreter in a tree, and kill all its processes at the end.

    Raises CancelledError if `map_in_copies` was interrupted, so that the killed process is not taken for a failed test.
    """
    environment = {**environment, "PYTHONPATH": str(tree), TREE_VARIABLE: str(tree)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # later suites reuse the bytecode
    process = subprocess.Popen(
        [sys.executable, *arguments],
        cwd=tree,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        if tree not in _cancelled_trees:
            yield process
    finally:
        kill_processes(tree)
        process.wait()
    if tree in _cancelled_trees:
        raise CancelledError


def process_ids(tree: Path) -> Iterator[int]:
    """Yield the id of every process that a suite started in this tree."""
    marker = f"{TREE_VARIABLE}={tree}".encode()
    for entry in Path("/proc").iterdir():
        if not entry.name.isdecimal() or int(entry.name) == os.getpid():
            continue
        try:
            variables = (entry / "environ").read_bytes().split(b"\0")
        except OSError:
            continue  # the process has exited, or belongs to another user
        if marker in variables:
            yield int(entry.name)


def kill_processes(tree: Path) -> None:
    """Kill every process that a suite started in this tree, repeating until none is left."""
    while pids := list(process_ids(tree)):
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue  # it has exited by itself
        time.sleep(0.01)


def map_in_copies[Task, Result](
    tree: Path, run: Callable[[Path, Task], Result], tasks: Sequence[Task], jobs: int
) -> Iterator[tuple[Task, Result]]:
    """Run tasks in parallel, with one copy of the tree per job, and yield each with its result when it ends."""
    trees = [tree, *(shutil.copytree(tree, Path(f"{tree}-{job}"), symlinks=True) for job in range(1, jobs))]
    idle_trees = SimpleQueue[Path]()
    for copy in trees:
        idle_trees.put(copy)

    def run_in_idle_tree(task: Task) -> Result:
        copy = idle_trees.get()
        try:
            return run(copy, task)
        finally:
            idle_trees.put(copy)

    pool = ThreadPoolExecutor(jobs)
    try:
        futures = {pool.submit(run_in_idle_tree, task): task for task in tasks}
        for future in as_completed(futures):
            yield futures[future], future.result()
    finally:  # Ctrl-C does not reach the suites, which run in their own sessions
        _cancelled_trees.update(trees)
        pool.shutdown(wait=False, cancel_futures=True)
        for copy in trees:
            kill_processes(copy)
        pool.shutdown()
        _cancelled_trees.difference_update(trees)


def tail(output: str) -> str:
    return "\n".join(output.splitlines()[-TAIL_LINES:])


def failure_line(output: str) -> str:
    """Return the line that names the last exception in pytest's output, or else the last line."""
    exceptions = re.findall(r"^E +(.*)(?:\nE\b.*)*", output, re.MULTILINE)
    grouped_exceptions = re.findall(r"^ +\| ([\w.]+: .*)", output, re.MULTILINE)
    return (exceptions or grouped_exceptions or output.strip().split("\n"))[-1][:FAILURE_CHARS_MAX]


def current_commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip() or "unknown"
