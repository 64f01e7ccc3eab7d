"""Stores which blocks each test reaches, and finds the tests for a mutation."""

import gzip
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from tests.mutations.functions import digest_of
from tests.mutations.results import Outcome
from tests.mutations.sample import Mutation

TIER_WORKERS = {"test": 2, "ci": 3}  # the tiers of `make ci`, with the Makefile's numbers of workers


class MarkRange(NamedTuple):
    """The marks of one version of a function."""

    digest: str
    first: int
    blocks: int

    @property
    def mask(self) -> int:
        return ((1 << self.blocks) - 1) << self.first


Layout = dict[str, MarkRange]  # by `Function.key`


class RecordedTest(msgspec.Struct, frozen=True):
    """One run of a test without a mutation."""

    id: str
    stamp: str  # identifies the recording; a later one makes this a new test
    outcome: Outcome
    seconds: float
    shared_seconds: float  # to collect its file, and to set up the fixtures that it shares with other tests
    marks: str  # a hexadecimal number with one bit per block

    @property
    def file(self) -> str:
        return self.id.partition("::")[0]

    @property
    def key(self) -> str:
        return f"{self.id}@{self.stamp}"


class FileRecord(msgspec.Struct, frozen=True):
    """The tests that one version of a file has in one tier."""

    version: str
    layout: str
    tests: list[RecordedTest]


class ReachStore:
    """A directory with a record for each tier and test file, and the layouts of their marks."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def save_layout(self, layout: Layout) -> str:
        name = digest_of(layout)
        self._write(f"layouts/{name}", layout)
        return name

    def layout(self, name: str) -> Layout:
        return msgspec.json.decode(self._read(f"layouts/{name}"), type=Layout)

    def save(self, tier: str, file: str, record: FileRecord) -> None:
        self._write(f"{tier}/{file}", record)

    def load(self, tier: str, file: str) -> FileRecord | None:
        name = f"{tier}/{file}"
        return msgspec.json.decode(self._read(name), type=FileRecord) if self._path(name).exists() else None

    def forget(self, file: str) -> None:
        for tier in TIER_WORKERS:
            self._path(f"{tier}/{file}").unlink(missing_ok=True)

    def _path(self, name: str) -> Path:
        return self.directory / f"{name}.json.gz"

    def _read(self, name: str) -> bytes:
        return gzip.decompress(self._path(name).read_bytes())

    def _write(self, name: str, value: object) -> None:
        partial = self._path(name).with_suffix(f".{os.getpid()}")
        partial.parent.mkdir(parents=True, exist_ok=True)
        partial.write_bytes(gzip.compress(msgspec.json.encode(value), compresslevel=1))
        partial.replace(self._path(name))


class Reach:
    """The recorded tests of some files. Only those that passed are used."""

    def __init__(self, store: ReachStore, files: Iterable[str]) -> None:
        records = [record for file in files for tier in TIER_WORKERS if (record := store.load(tier, file))]
        self._layouts = {name: store.layout(name) for name in {record.layout for record in records}}
        self._tests = [
            (test, record.layout, int(test.marks, 16))
            for record in records
            for test in record.tests
            if test.outcome is Outcome.PASSED
        ]
        self.passed = [test for test, _, _ in self._tests]
        self.failed = [test.id for record in records for test in record.tests if test.outcome is Outcome.FAILED]

    def tests_of(self, mutation: Mutation) -> dict[RecordedTest, float]:
        """Return the tests that reach a mutation, each with the share of its blocks that are in the mutated file."""
        masks = {name: _masks(layout, mutation) for name, layout in self._layouts.items()}
        shares = {}
        for test, layout, marks in self._tests:
            block_mask, file_mask = masks[layout]
            if marks & block_mask:
                shares[test] = (marks & file_mask).bit_count() / marks.bit_count()
        return shares

    def file_up_to(self, test: RecordedTest) -> list[RecordedTest]:
        """Return a test after those of its file that ran before it."""
        siblings = [other for other in self.passed if other.stamp == test.stamp and other.file == test.file]
        return siblings[: siblings.index(test) + 1]


def _masks(layout: Layout, mutation: Mutation) -> tuple[int, int]:
    """Return the marks that stand for a mutation's block, and those of its file.

    Code that is newer than the layout is represented by what encloses it: the function, the file or the directory.
    """

    def below(prefix: str) -> int:
        return sum(marks.mask for key, marks in layout.items() if key.startswith(prefix))

    function = mutation.function
    file_mask = below(f"{function.file}:") or below(f"{Path(function.file).parent}/")
    marks = layout.get(function.key)
    if marks is None or function.is_cached:
        return file_mask, file_mask
    return (1 << (marks.first + mutation.block) if marks.digest == function.digest else marks.mask), file_mask
