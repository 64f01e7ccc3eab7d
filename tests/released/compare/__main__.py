"""Runs the comparison, and exits with 1 if it finds a difference that intended.toml does not list."""

import argparse
import signal
import sys
from collections import Counter
from pathlib import Path

from tests.released.compare.differences import INTENDED, intended_changes
from tests.released.compare.file_generator import generate_file
from tests.released.compare.files import compare_files
from tests.released.compare.versions import RELEASES, WORKING_TREE, Version
from tests.support.processes import ROOT


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.released.compare", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--parts", nargs="+", choices=["files"], default=["files"])
    parser.add_argument("--files", type=int, default=2_000, help="the number of files")
    parser.add_argument("--only-files", type=int, nargs="+", metavar="NUMBER", help="import only these files")
    parser.add_argument("--print-file", type=int, metavar="NUMBER", help="print a generated file and exit")
    parser.add_argument("--candidate", choices=RELEASES, help="check this release instead of the working tree")
    parser.add_argument("--cache", type=Path, default=ROOT / "build" / "compare-releases")
    options = parser.parse_args()
    if options.print_file is not None:
        print(generate_file(options.seed, options.print_file).text, end="")
        return 0

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are stopped
    names = [*RELEASES, WORKING_TREE]
    names = names[: names.index(options.candidate or WORKING_TREE) + 1]
    *releases, candidate = (Version(name, options.cache.resolve()) for name in names)
    changes = intended_changes()
    counts = Counter()
    for difference in compare_files(candidate, releases, options.seed, options.only_files or range(options.files)):
        change = next((change for change in changes if change.covers(difference)), None)
        counts[change] += 1
        if change is None:
            print(difference, flush=True)
    print(f"seed {options.seed}: {counts[None]} differences are not listed in {INTENDED.relative_to(ROOT)}")
    return 1 if counts[None] else 0


if __name__ == "__main__":
    sys.exit(main())
