"""Divides the tests into tiers, and provides the pytest option `--tier`.

Each test belongs to one *part* of its file, which does not depend on any measurement:

- `quick`: it has no `slow` marker.
- `sampled`: it is slow, and `tests/tiers.toml` selects it or does not list its file, or a mutant names it.
- `rest`: any other slow test.

The tier `test` has the quick parts that fit into `TEST_SECONDS_MAX`, and the smoke test. The tier `ci` has the other
quick parts and the sampled ones, and `full` has the rest. The quick part of a file is never divided, because its tests
may share fixtures. The tiers are disjoint: `make ci` runs the first two, and `make test-full` all three.
"""

from __future__ import annotations

import os
import re
import sys
import tomllib
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath

import pytest
from _pytest.mark import KeywordMatcher
from _pytest.mark.expression import Expression

from tests.mutants.run import PYTEST, Command, load_mutants
from tests.support.durations import (
    MEASURED,
    RECORDED,
    ROOT,
    Duration,
    machine_slowness,
    read_durations,
    write_durations,
)

SMOKE_TEST = "tests/test_smoke.py"
TEST_SECONDS_MAX = 100  # in reference seconds, like all recorded durations
COLLECTION_SECONDS = 0.2  # for each file, because every worker compiles and imports it
SAMPLE = re.compile(r"(?:(?P<count>\d+) of )?(?P<name>each|\w+(?:\[.+\])?)")
# The tests of each file, before any is deselected.
COLLECTED = pytest.StashKey[dict[str, list[pytest.Item]]]()


def load_samples() -> dict[str, list[str]]:
    """Return the entries of `tests/tiers.toml`, by the path of their file."""
    directories = tomllib.loads((ROOT / "tests" / "tiers.toml").read_text())
    return {
        f"tests/{directory}/{name}.py": samples
        for directory, files in directories.items()
        for name, samples in files.items()
    }


def sampled_by(sample: str, items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return the tests of a file that an entry such as `test_a`, `test_a[7]`, `3 of test_a` or `1 of each` selects."""
    if (parsed := SAMPLE.fullmatch(sample)) is None:
        raise pytest.UsageError(f"tests/tiers.toml has the invalid entry {sample!r}")
    cases = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        function = item.name.partition("[")[0]
        if parsed["name"] in ("each", function, item.name):
            cases[function].append(item)
    count = int(parsed["count"]) if parsed["count"] else None
    # A checksum mixes the values of several parameters, and gives the same order in every run.
    return [
        item
        for group in cases.values()
        for item in sorted(group, key=lambda case: zlib.crc32(case.name.encode()))[:count]
    ]


def named_by(suite: Command, files: dict[str, list[pytest.Item]]) -> list[pytest.Item]:
    """Return the tests that a mutant's pytest command runs. For any other command, that is an empty list."""
    if suite[: len(PYTEST)] != PYTEST:
        return []
    named = []
    for target in (word.rstrip("/") for word in suite if word.startswith("tests/")):
        path = target.partition("::")[0]
        items = (item for file in files if f"{file}/".startswith(f"{path}/") for item in files[file])
        named += [
            item for item in items if item.nodeid == target or re.match(rf"{re.escape(target)}[/:\[]", item.nodeid)
        ]
    if "-k" not in suite:
        return named
    keywords = Expression.compile(suite[suite.index("-k") + 1])
    return [item for item in named if keywords.evaluate(KeywordMatcher.from_item(item))]


def parts_of(
    files: dict[str, list[pytest.Item]], samples: dict[str, list[str]], suites: Iterable[Command]
) -> dict[pytest.Item, str]:
    """Return the part of each test."""
    chosen = {item for suite in suites for item in named_by(suite, files)}
    parts = {}
    for file, items in files.items():
        slow = [item for item in items if item.get_closest_marker("slow")]
        chosen.update(item for sample in samples.get(file, ["each"]) for item in sampled_by(sample, slow))
        parts |= dict.fromkeys(items, "quick")
        parts |= {item: "sampled" if item in chosen else "rest" for item in slow}
    return parts


def files_beyond_the_first_tier(durations: Sequence[Duration]) -> set[str]:
    """Return the files whose quick tests do not fit into the tier `test`. One that was never measured always fits.

    Each directory contributes its cheapest file. The others follow in the order of their seconds per test. A file that
    had only slow tests is left out too, so that it need not be collected.
    """
    quick = [
        duration._replace(seconds=duration.seconds + COLLECTION_SECONDS)
        for duration in durations
        if duration.part == "quick" and duration.file != SMOKE_TEST
    ]
    quick.sort(key=lambda duration: (duration.seconds / duration.tests, duration.file))
    cheapest = {PurePosixPath(duration.file).parent: duration for duration in reversed(quick)}
    seconds = sum(duration.seconds for duration in cheapest.values())
    beyond = {duration.file for duration in durations} - {duration.file for duration in quick} - {SMOKE_TEST}
    for duration in quick:
        if duration in cheapest.values():
            continue
        if seconds + duration.seconds <= TEST_SECONDS_MAX:
            seconds += duration.seconds
        else:
            beyond.add(duration.file)
    return beyond


def tier_of(file: str, part: str, beyond: set[str]) -> str:
    if part == "quick":
        return "ci" if file in beyond else "test"
    return "ci" if part == "sampled" else "full"


def file_of(test: pytest.Item | pytest.TestReport) -> str:
    return test.nodeid.partition("::")[0]


def is_whole_suite(config: pytest.Config) -> bool:
    """Return whether the command line selects tests by nothing but their tier."""
    is_filtered = (
        config.option.keyword or config.option.markexpr or config.option.deselect or config.getoption("lf", False)
    )
    return config.args == config.getini("testpaths") and not is_filtered


class Tiers:
    """The pytest plugin that selects a tier, orders its files, and measures them."""

    def __init__(self) -> None:
        self._measured: list[Duration] = []
        self._recorded = read_durations(RECORDED)
        self._beyond = files_beyond_the_first_tier(self._recorded)

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """Spare the first tier the import of files that have none of its tests."""
        file = os.path.relpath(collection_path, config.rootpath)
        return True if config.getoption("tier") == "test" and file in self._beyond else None

    @pytest.hookimpl(tryfirst=True)  # before -k and -m, which must not change the samples
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        files = config.stash[COLLECTED] = {}
        for item in items:
            files.setdefault(file_of(item), []).append(item)
        if (tier := config.getoption("tier")) is None:
            return
        parts = parts_of(files, load_samples(), {mutant.ci_suite for mutant in load_mutants()})
        selected, deselected = [], []
        for item in items:
            item.user_properties.append(("part", parts[item]))  # reports carry it from the workers
            (selected if tier_of(file_of(item), parts[item], self._beyond) == tier else deselected).append(item)
        config.hook.pytest_deselected(items=deselected)
        seconds = Counter[str]()
        for duration in self._recorded:
            if tier_of(duration.file, duration.part, self._beyond) == tier:
                seconds[duration.file] += round(duration.seconds)
        # The longest files start first, so that all workers finish together. One that was never measured may be long.
        items[:] = sorted(selected, key=lambda item: -seconds.get(file_of(item), sys.maxsize))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if part := dict(report.user_properties).get("part"):
            self._measured.append(Duration(file_of(report), str(part), int(report.when == "setup"), report.duration))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Keep the measurements of a complete run, even if tests have failed."""
        config = session.config
        is_complete = 0 < session.testscollected == sum(duration.tests for duration in self._measured)
        if is_complete and is_whole_suite(config) and not hasattr(config, "workerinput"):
            slowness = machine_slowness()
            scaled = [duration._replace(seconds=duration.seconds / slowness) for duration in self._measured]
            write_durations(MEASURED / f"{config.getoption('tier')}.txt", scaled)
