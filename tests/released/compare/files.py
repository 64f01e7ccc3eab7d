"""Imports generated files with each version, and judges what is stored against the true values."""

import inspect
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import cache
from typing import Any

from iotdb_cluster.cli.client.connection import RequestRefused
from tests.released.compare.differences import TRUTH, Difference
from tests.released.compare.file_generator import GeneratedFile, generate_file
from tests.released.compare.versions import Installation, Version
from tests.support.write_interfaces import connect

FILES_PER_NODE = 250  # a new node is cheaper than dropping tables, or than keeping thousands
# No release can do better than the true values. Of the files that the candidate reads correctly, the releases
# therefore import only a sample, to compare the names and types of the columns.
SCHEMA_SAMPLE_INTERVAL = 10


class Verdict(StrEnum):
    CORRECT = "correct"
    AS_TEXT = "numbers kept as text"
    REFUSED = "refused"
    WRONG = "wrong"
    CRASHED = "crashed"


@dataclass
class Imported:
    """The result of an import. `columns` has the stored cells by name and type, with one cell for each time."""

    exit_code: int
    output: str
    times: list[int]
    columns: dict[str, list[Any]]


def import_file(installation: Installation, file: GeneratedFile) -> tuple[Any, ...]:
    """Import a file into a new table or device, read it back, and return the fields of `Imported`."""
    name = f"f{file.number}"
    (installation.directory / (name + file.suffix)).write_bytes(file.text.encode(file.encoding))
    source = f"root.devices.{name}" if file.is_for_tree else f"files.{name}"
    destination = ["--device", source] if file.is_for_tree else ["--database", "files", "--table", name]
    run = installation.run(
        "import", "--port", installation.target.port, *destination, *file.options, name + file.suffix
    )

    columns: dict[str, list[Any]] = {}
    with closing(connect(installation.target.port, tables=not file.is_for_tree)) as connection:
        try:
            pages = list(connection.execute(f"SELECT * FROM {source}").pages())
        except RequestRefused as refusal:
            if refusal.code not in (500, 550):  # the database or the table does not exist
                raise
            pages = []
    for column in (column for page in pages for column in page.columns):
        cells = columns.setdefault(f"{column.name.removeprefix(f'{source}.')} {column.client_type.name}", [])
        cells += [cell.decode() if isinstance(cell, bytes) else cell for cell in column.cells.tolist()]
    times = columns.pop(next(iter(columns))) if columns else []
    return run.returncode, run.stdout + run.stderr, times, columns


def _points(times: Sequence[int], cells: Sequence[Any]) -> set[tuple[int, Any]]:
    return {(time, cell) for time, cell in zip(times, cells, strict=True) if cell is not None and cell == cell}


def judge(file: GeneratedFile, imported: Imported) -> tuple[Verdict, str]:
    """Return the verdict on an import and its cause. A warning excuses nothing."""
    if "Traceback" in imported.output or imported.exit_code not in (0, 1):
        return Verdict.CRASHED, imported.output
    if imported.exit_code and not imported.times:
        return Verdict.REFUSED, imported.output.strip()

    # An import that reports rejected rows may omit them, but the other rows must be right.
    due = set(imported.times if imported.exit_code else file.times)
    filled = {time for column in file.columns for time, _ in _points(file.times, column.values)}
    if misplaced := (set(imported.times) - set(file.times)) or (filled & due) - set(imported.times):
        example = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=max(misplaced))
        return Verdict.WRONG, f"times, such as {example}"

    stored = [_points(imported.times, cells) for cells in imported.columns.values()]
    faults = {Verdict.REFUSED: imported.output.strip()} if imported.exit_code else {}
    for column in file.columns:
        true_points = {point for point in _points(file.times, column.values) if point[0] in due}
        true_times = {time for time, _ in true_points}
        texts = {point for point in _points(file.times, column.cells) if point[0] in true_times}
        if true_points in stored:
            stored.remove(true_points)
        elif any(texts <= points for points in stored):
            faults[Verdict.AS_TEXT] = column.header
        else:
            faults[Verdict.WRONG] = f"values of {column.header}"
    worst = max(faults, key=list(Verdict).index, default=Verdict.CORRECT)
    return worst, faults.get(worst, "")


def _is_excused(file: GeneratedFile, verdict: Verdict, cause: str) -> bool:
    """Return whether import asked about dates that are indeed ambiguous."""
    return file.has_ambiguous_dates and verdict is Verdict.REFUSED and "--time-format" in cause


def _needs_releases(file: GeneratedFile, candidate: Imported) -> bool:
    verdict, cause = judge(file, candidate)
    if verdict is Verdict.CORRECT:
        return file.number % SCHEMA_SAMPLE_INTERVAL == 0
    return verdict not in (Verdict.WRONG, Verdict.CRASHED) and not _is_excused(file, verdict, cause)


def file_differences(
    file: GeneratedFile, candidate: Imported, releases: Mapping[str, Imported]
) -> Iterator[Difference]:
    """Yield a misreading, or else each way in which the candidate is worse than a release that was right."""
    verdict, cause = judge(file, candidate)
    if verdict in (Verdict.WRONG, Verdict.CRASHED):
        yield Difference("files", TRUTH, file.describe(), Verdict.CORRECT, f"{verdict}: {cause}")
        return
    if _is_excused(file, verdict, cause):
        return
    for name, released in releases.items():
        if judge(file, released)[0] is not Verdict.CORRECT:
            continue
        if verdict is not Verdict.CORRECT:
            before = Verdict.CORRECT + " with a warning" * ("warning:" in released.output)
            yield Difference("files", name, file.describe(), before, f"{verdict}: {cause}")
        elif released.columns.keys() != candidate.columns.keys():
            removed = sorted(released.columns.keys() - candidate.columns.keys())
            added = sorted(candidate.columns.keys() - released.columns.keys())
            yield Difference("files", name, file.describe(), f"columns {removed}", f"columns {added}")


def _import_all(version: Version, files: Sequence[GeneratedFile]) -> dict[int, Imported]:
    procedure = inspect.getsource(import_file)
    with ExitStack() as stack:
        installation = cache(lambda: stack.enter_context(version.running()))  # not started if everything is cached

        def outcome(file: GeneratedFile) -> Imported:
            inputs = (procedure, file.number, file.text, file.encoding, file.options, file.is_for_tree)
            return Imported(*version.cached(inputs, lambda: import_file(installation(), file)))

        return {file.number: outcome(file) for file in files}


def compare_files(candidate: Version, release: Version, seed: int, numbers: Sequence[int]) -> Iterator[Difference]:
    """Yield the differences for the files with these numbers, and print the candidate's verdicts."""
    verdicts = {False: Counter[Verdict](), True: Counter[Verdict]()}  # by whether the dates are ambiguous
    for start in range(0, len(numbers), FILES_PER_NODE):
        files = [generate_file(seed, number) for number in numbers[start : start + FILES_PER_NODE]]
        imported = _import_all(candidate, files)
        compared = [file for file in files if _needs_releases(file, imported[file.number])]
        released = _import_all(release, compared)
        for file in files:
            verdicts[file.has_ambiguous_dates][judge(file, imported[file.number])[0]] += 1
            before = {release.name: released[file.number]} if file.number in released else {}
            yield from file_differences(file, imported[file.number], before)

    for is_ambiguous, counts in verdicts.items():
        summary = ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict)
        print(f"{counts.total()} files with {'ambiguous' if is_ambiguous else 'clear'} dates: {summary}")
