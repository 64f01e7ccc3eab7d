"""No generated file is stored wrongly, and the options that a refusal names lead to its true values."""

import re
import shlex
from dataclasses import replace
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files.options import DataFileError, Options, Suffix
from tests.cli.import_export.offline_import import load_files
from tests.released.compare.file_generator import GeneratedFile, generate_file
from tests.released.compare.files import Imported, Verdict, judge

REFUSALS_MAX = 6  # in a row, for one file
_WORD = r"(?:'[^']*'|[^\s;']+)"


def with_option(options: Options, name: str, value: str) -> Options:
    if name == "--zone":
        return replace(options, zone=ZoneInfo(value), zone_name=value, zone_given=True)
    if name == "--suffix":
        column, _, meaning = value.rpartition("=")
        return replace(options, suffixes={**options.suffixes, column: Suffix(meaning)})
    return replace(options, **{name[2:].replace("-", "_"): tuple(value.split(",")) if name == "--time" else value})


def advised_options(message: str) -> list[tuple[str, str]]:
    """Return each option and value in advice such as `use --time-format s or ms`."""
    advice = re.findall(rf"(--time-format|--time|--suffix|--decimal) ({_WORD}(?: or (?!-){_WORD})*)", message)
    return [(name, value) for name, values in advice for value in shlex.split(values)[::2]]


def verdict_on(file: GeneratedFile, path: Path, options: Options) -> tuple[Verdict, str]:
    try:
        loaded = load_files([path], options)
    except DataFileError as error:
        return Verdict.REFUSED, str(error)
    times = sorted({time for points in loaded.points.values() for time in points})
    columns = {name: [points.get(time) for time in times] for name, points in loaded.points.items()}
    return judge(file, Imported(int(bool(loaded.reasons)), "", times, columns))


def is_resolved(file: GeneratedFile, path: Path, options: Options, message: str, refusals: int = 1) -> bool:
    """Return whether some choice among the advised options stores the true values."""
    for name, value in advised_options(message) if refusals <= REFUSALS_MAX else ():
        advised = with_option(options, name, value)
        verdict, cause = verdict_on(file, path, advised)
        if verdict in (Verdict.CORRECT, Verdict.AS_TEXT):
            return True
        if verdict is Verdict.REFUSED and is_resolved(file, path, advised, cause, refusals + 1):
            return True
    return False


def check_files(directory: Path, seed: int, count: int) -> None:
    faults, refused = [], 0
    for file in (generate_file(seed, number) for number in range(count)):
        path = directory / f"f{file.suffix}"
        path.write_bytes(file.text.encode(file.encoding))
        options = Options(wide=True)
        for name, value in zip(file.options[::2], file.options[1::2], strict=True):
            options = with_option(options, name, value)
        verdict, cause = verdict_on(file, path, options)
        refused += verdict is Verdict.REFUSED and not file.has_ambiguous_dates
        if verdict is Verdict.WRONG or (verdict is Verdict.REFUSED and not is_resolved(file, path, options, cause)):
            faults.append(f"{file.describe()}: {verdict}: {cause}")
    assert not faults, "\n".join(faults)
    assert refused < count / 4  # although many of the headers and dates are chosen to mislead


@pytest.mark.slow
def test_a_file_is_stored_correctly_or_refused_with_options_that_work(tmp_path):
    check_files(tmp_path, 1, 60)


@pytest.mark.slow
def test_many_files_are_stored_correctly_or_refused_with_options_that_work(tmp_path):
    check_files(tmp_path, 2, 600)
