"""Measures how many generated one-line bugs the tests of `make ci` find. See tests/README.md.

run     record what is missing, and judge a sample; the last line of output is a JSON summary
record  only record which blocks each test reaches
list    print the sample
diff    print the sample as patches
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.mutants.trees import ROOT, current_commit, map_in_copies
from tests.mutations.functions import source_files
from tests.mutations.judge import Judge, Status, Verdict
from tests.mutations.reach import Reach, ReachStore
from tests.mutations.recording import list_test_files, record
from tests.mutations.sample import Mutation, draw, mutations_of
from tests.mutations.workspace import temporary_tree

SCOPE = (
    *(f"iotdb_cluster/{package}" for package in ("data", "meta", "storage/shards", "backup")),
    *(f"iotdb_cluster/coordinator/{package}" for package in ("views", "links", "corrections", "mqtt")),
)
BUILD = ROOT / "build" / "mutations"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("command", nargs="?", default="run", choices=("run", "record", "list", "diff"))
    add("--seed", type=int, default=1, help="selects the sample")
    add("--count", type=int, default=100, help="the size of the sample")
    add("--only", nargs="+", metavar="ID", help="take these mutations instead of a sample")
    add("--source", nargs="+", default=[], metavar="PATH", help="sample only from this part of the scope")
    add("--tests", nargs="+", default=["tests"], metavar="PATH", help="use only these test files or directories")
    add("--without", nargs="+", default=[], metavar="PATH", help="do not use these test files or directories")
    add("--again", nargs="+", default=[], metavar="PATH", help="record and try these tests again, even if unchanged")
    add("--seconds", type=float, default=60, help="the budget of each mutation, including earlier runs")
    add("--jobs", type=int, default=1, help="the number of mutations to judge at once")
    add("--workers", type=int, help="the number of pytest workers that record (default: as in make ci)")
    add("--reach", type=Path, default=BUILD / "reach", metavar="DIR", help="where the recording is kept")
    add("--results", type=Path, default=BUILD / "results", metavar="DIR", help="where the results are kept")
    options = parser.parse_args()
    for path in (*options.tests, *options.without, *options.again):
        if not files_below(list_test_files(ROOT), [path]):
            parser.error(f"{path} has no test files; give a path such as tests/meta")
    for path in options.source:
        if not files_below(source_files(ROOT, SCOPE), [path]):
            parser.error(f"{path} has no files of the scope: {', '.join(SCOPE)}")
    if min(options.jobs, options.count) < 1:
        parser.error("--jobs and --count must be at least 1")
    return options


def files_below(files: Sequence[str], paths: Sequence[str]) -> list[str]:
    return [file for file in files if any(Path(file).is_relative_to(path) for path in paths)]


def select_mutations(tree: Path, options: argparse.Namespace) -> tuple[list[Mutation], int]:
    """Return the mutations that the options select, and the number from which they were drawn."""
    files = files_below(source_files(tree, SCOPE), options.source or SCOPE)
    mutations = {mutation.id: mutation for file in files for mutation in mutations_of(file, (tree / file).read_text())}
    if not options.only:
        return draw(mutations.values(), options.seed, options.count), len(mutations)
    if unknown := set(options.only) - mutations.keys():
        sys.exit(f"no such mutation: {', '.join(sorted(unknown))}. Its line may have changed.")
    return [mutations[name] for name in dict.fromkeys(options.only)], len(mutations)


def print_verdict(mutation: Mutation, verdict: Verdict) -> None:
    print(f"{verdict.status:15} {verdict.seconds:6.1f} s  {mutation}")
    if verdict.failure:
        print(f"    {verdict.failure.test.rpartition('@')[0]}: {verdict.failure.detail}")
    elif verdict.status is not Status.NOT_REACHED:
        print(f"    {verdict.passed} tests passed, {verdict.left} left")
    for attempt in verdict.unusable:
        print(f"    not counted: {attempt.test.rpartition('@')[0]}: {attempt.detail}")
    sys.stdout.flush()


def judge_sample(reach: Reach, options: argparse.Namespace) -> dict[str, object]:
    """Print the verdict of each mutation, and return their part of the summary."""
    verdicts = {}
    with temporary_tree() as tree:
        mutations, population = select_mutations(tree, options)
        print(f"{len(mutations)} of {population} mutations; each may take {options.seconds:g} s", flush=True)
        code_version = subprocess.check_output(["git", "write-tree"], cwd=tree, text=True).strip()
        judge = Judge(reach, options.results, options.seconds, code_version)
        for mutation, verdict in map_in_copies(tree, judge.judge, mutations, options.jobs):
            verdicts[mutation.id] = verdict
            print_verdict(mutation, verdict)
    counts = Counter(verdict.status for verdict in verdicts.values())
    return {
        "population": population,
        "mutations": len(mutations),
        **{status: counts[status] for status in Status},
        "missed": {
            name: {"status": verdict.status, "left": verdict.left, "unusable": len(verdict.unusable)}
            for name, verdict in sorted(verdicts.items())
            if not verdict.failure
        },
        "budget_seconds": options.seconds,
    }


def main() -> int:
    options = parse_options()
    if options.command in ("list", "diff"):
        for mutation in select_mutations(ROOT, options)[0]:
            print(mutation if options.command == "list" else f"{mutation}\n{mutation.diff()}")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # to end the tests and remove the copies
    started = time.monotonic()
    commit = current_commit()

    store = ReachStore(options.reach.resolve())
    files = files_below(list_test_files(ROOT), options.tests)
    files = sorted(set(files) - set(files_below(files, options.without)))
    for file in files_below(files, options.again):
        store.forget(file)
    unrecorded = record(store, source_files(ROOT, SCOPE), files, options.workers)
    reach = Reach(store, [file for file in files if file not in unrecorded])

    summary = {
        "target": "mutations",
        "ok": not unrecorded and not reach.failed,
        **(judge_sample(reach, options) if options.command == "run" else {}),
        "tests": len(reach.passed),
        "failed_tests": reach.failed,
        "unrecorded_files": unrecorded,
        "seed": options.seed,
        "commit": commit,
        "seconds": round(time.monotonic() - started, 1),
    }
    print(json.dumps(summary))
    return 0 if summary["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
