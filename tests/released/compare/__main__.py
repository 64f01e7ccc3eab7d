"""Compares the working tree with the previous release, and fails on a difference outside intended.toml."""

import argparse
import inspect
import json
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.released.compare import sessions
from tests.released.compare.commands import COMMANDS, observe_commands
from tests.released.compare.differences import INTENDED, Difference, intended_changes
from tests.released.compare.file_generator import generate_file
from tests.released.compare.files import compare_files
from tests.released.compare.outcomes import Outcome, outcome_differences
from tests.released.compare.statements import generated_scripts, lenient_scripts, observe_statements
from tests.released.compare.versions import WORKING_TREE, Version
from tests.released.compare.writes import observe_writes, selected_writes
from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE
from tests.support.processes import ROOT

# For each part other than the files: the function that returns its inputs, and the one that runs them.
OBSERVED_PARTS = {
    "commands": (lambda _: COMMANDS, observe_commands),
    "lenient": (lambda _: lenient_scripts(), observe_statements),
    "statements": (lambda options: generated_scripts(options.seed, options.statements), observe_statements),
    "writes": (lambda options: selected_writes(options.seed, options.writes), observe_writes),
}
PARTS = [*OBSERVED_PARTS, "files"]


def _compare(part: str, candidate: Version, release: Version, options: argparse.Namespace) -> Iterator[Difference]:
    if part == "files":
        yield from compare_files(candidate, release, options.seed, options.only_files or range(options.files))
        return
    make_inputs, observe = OBSERVED_PARTS[part]
    inputs = make_inputs(options)
    procedure = [inspect.getsource(module) for module in (inspect.getmodule(observe), sessions)]

    def outcomes_of(version: Version) -> dict[str, Outcome]:
        def run() -> dict[str, Outcome]:
            with version.running() as installation:
                return observe(installation, inputs)

        return {name: Outcome(*fields) for name, fields in version.cached((procedure, inputs), run).items()}

    released, current = outcomes_of(release), outcomes_of(candidate)
    yield from outcome_differences(part, release.name, released, current)
    refused = sum(outcome.status.startswith(("error", "REJECTED")) for outcome in current.values())
    print(f"{part}: {len(current)} outcomes, of which {refused} are refusals", flush=True)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.released.compare", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--statements", type=int, default=1_000, help="rounded up to whole rounds")
    parser.add_argument("--writes", type=int, help="a random sample of this size instead of all writes")
    parser.add_argument("--files", type=int, default=2_000)
    parser.add_argument("--only-files", type=int, nargs="+", metavar="NUMBER", help="import only these files")
    parser.add_argument("--print-file", type=int, metavar="NUMBER", help="print a generated file and exit")
    parser.add_argument("--cache", type=Path, default=ROOT / "build" / "compare-releases")
    return parser.parse_args()


def _terminate(number: int, _frame: object) -> None:
    """Exit by an exception, which stops the nodes. A second signal must not interrupt that."""
    signal.signal(number, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    options = _parse_options()
    if options.print_file is not None:
        print(generate_file(options.seed, options.print_file).text, end="")
        return 0

    signal.signal(signal.SIGTERM, _terminate)
    release, candidate = (Version(name, options.cache.resolve()) for name in (PREVIOUS_RELEASE, WORKING_TREE))

    changes = [change for change in intended_changes() if change.part in options.parts]
    counts = Counter()
    for part in options.parts:
        for difference in _compare(part, candidate, release, options):
            change = next((change for change in changes if change.covers(difference)), None)
            counts[change] += 1
            if change is None:
                print(difference, flush=True)

    unlisted = counts.pop(None, 0)
    for change in changes:
        print(f"{counts[change]:5} intended: {change.reason:.100}")
    if unlisted:
        print(f"Correct each difference above, or list it with its reason in {INTENDED.relative_to(ROOT)}.")
    figures = {"seed": options.seed, "intended": counts.total(), "unlisted": unlisted}
    print(json.dumps({"target": "compare-releases", "ok": not unlisted, **figures}))
    return 1 if unlisted else 0


if __name__ == "__main__":
    sys.exit(main())
