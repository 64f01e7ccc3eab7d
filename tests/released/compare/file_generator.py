"""Generates files to import whose true times and values are known.

The generator describes the programs that write such files. It must not use or imitate the rules of import.
"""

import csv
import io
import json
from dataclasses import dataclass
from random import Random

from tests.released.compare.file_locales import LOCALES, Locale
from tests.released.compare.file_times import draw_times, write_times
from tests.released.compare.file_values import ValueColumn, draw_values

TITLES = ("# Logger 4711, firmware 2.4", "Load profile export", "Plot Title: Boiler room")


@dataclass
class GeneratedFile:
    """A file, the options of its import, and its true content. `times` are Unix milliseconds, one for each row."""

    number: int
    text: str
    times: list[int]
    columns: list[ValueColumn]
    suffix: str = ".csv"
    encoding: str = "utf-8"
    options: tuple[str, ...] = ()
    traits: tuple[str, ...] = ()
    is_for_tree: bool = False
    has_ambiguous_dates: bool = False

    def describe(self) -> str:
        """Return one line with the traits, the options, and the first and last rows."""
        lines = self.text.splitlines()
        shown = lines if len(lines) < 5 else [*lines[:3], "...", lines[-1]]
        traits = (*self.traits, *["ambiguous"] * self.has_ambiguous_dates, *self.options)
        return f"file {self.number} ({' '.join(traits)}): " + " // ".join(shown)


def _csv_text(random: Random, cells: dict[str, list[str]], locale: Locale) -> str:
    text = io.StringIO()
    newline = random.choice(("\n", "\r\n"))
    if random.random() < 0.1:
        text.write(random.choice(TITLES) + newline)
    quoting = csv.QUOTE_ALL if random.random() < 0.1 else csv.QUOTE_MINIMAL
    writer = csv.writer(text, delimiter=random.choice(locale.separators), lineterminator=newline, quoting=quoting)
    writer.writerow(cells)
    writer.writerows(zip(*cells.values(), strict=True))
    return text.getvalue()


def generate_file(seed: int, number: int) -> GeneratedFile:
    """Return a file that depends only on the seed and its number."""
    random = Random(f"file {seed} {number}")
    locale = random.choice(LOCALES)
    times, traits = draw_times(random, locale.zone)
    time_columns = write_times(random, times, locale)
    columns = draw_values(random, len(times), locale)

    is_json = random.random() < 0.05
    cells = time_columns.cells | {column.header: column.values if is_json else column.cells for column in columns}
    if time_columns.ends is not None:
        cells[time_columns.ends.header] = time_columns.ends.cells
        columns.append(time_columns.ends)
    if is_json:
        records = [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
        text = "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in records)
        encoding = "utf-8"
    else:
        text = _csv_text(random, cells, locale)
        encoding = random.choice(("utf-8", "utf-8", "utf-8-sig", "cp1252" if max(text) <= "ÿ" else "utf-16"))

    return GeneratedFile(
        number,
        text,
        [1000 * int(time.timestamp()) for time in times],
        columns,
        suffix=".jsonl" if is_json else ".csv",
        encoding=encoding,
        options=(*time_columns.options, *(() if encoding.startswith("utf-8") else ("--encoding", encoding))),
        traits=(*traits, *time_columns.traits),
        is_for_tree=random.random() < 0.3,
        has_ambiguous_dates=time_columns.is_ambiguous,
    )
