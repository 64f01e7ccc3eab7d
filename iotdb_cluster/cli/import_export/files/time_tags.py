"""Gives an instant in a table's tag, such as the issue time of a forecast, one text however a file writes it."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.day_ends import have_offsets
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.tags import tag_strings
from iotdb_cluster.cli.import_export.files.time_fields import fitted_rule
from iotdb_cluster.cli.import_export.files.time_reader import TimeReader
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, TimeRule, add_time_evidence, parse_times
from iotdb_cluster.cli.import_export.files.values import to_mask

# Returns the values of a tag in the stored rows, or None if the user may not read them.
type StoredTags = Callable[[str], Collection[str] | None]
_CLOCK = r"^[^\[]*\d:\d\d[^\[]*$"  # without it, 20240701_10 may be a batch; the parser ignores text in brackets


def no_stored_tags(_: str) -> Collection[str]:
    return ()


def have_clocks(tags: Collection[str]) -> bool:
    """Return whether any tag has a time of day, without which it is stored as it is written."""
    return any(re.match(_CLOCK, tag) for tag in tags)


def _utc_text(nanoseconds: int) -> str:
    """Format an instant with three decimals unless it needs more, so that texts sort as their instants do."""
    unit = "ns" if nanoseconds % 1_000 else "us" if nanoseconds % 1_000_000 else "ms"
    return f"{np.datetime64(nanoseconds, 'ns').astype(f'datetime64[{unit}]')}Z"


def _instants(texts: Collection[str], reader: TimeReader, rule: TimeRule) -> dict[str, int]:
    """Return the nanoseconds of each text that is a time. One that depends on a row's zone column is not."""
    cells = pa.array(sorted(texts), pa.string())
    strings = reader.columns.join([cells])
    instants: dict[str, int] = {}
    for each in dict.fromkeys((replace(rule, precision="ns", pattern=""), replace(rule, precision="ns"))):
        times, valid = parse_times(strings, each)
        valid &= to_mask(pc.match_substring_regex(cells, _CLOCK))
        if reader.columns.zone is not None:
            valid &= have_offsets(strings, each)
        instants |= dict(zip(cells.filter(valid).to_pylist(), times[valid].tolist(), strict=True))
    return instants


def tag_texts(table: InputTable, reader: TimeReader, tags: Collection[str], stored: Collection[str]) -> dict[str, str]:
    """Return the text to store for each tag that is a time, if that differs. `reader` is that of the tag's column.

    An instant keeps the text that it has in the `stored` rows. A new one is written in UTC, unless all stored tags have
    another form.
    """
    add_time_evidence(reader.columns.join([pa.array(list(tags), pa.string())]), evidence := TimeEvidence())
    rule = reader.rule if reader.rule.pattern else fitted_rule(table.layout, reader, evidence)
    known = _instants(stored, reader, rule)
    spellings = {instant: text for text, instant in known.items()}
    has_own_form = bool(known) and all(text != _utc_text(instant) for text, instant in known.items())
    texts = {
        text: spellings.get(instant) or (text if has_own_form else _utc_text(instant))
        for text, instant in _instants(tags, reader, rule).items()
        if text not in known
    }
    return {text: new for text, new in texts.items() if new != text}


@dataclass(frozen=True)
class _RespelledPart:
    """A part in which some tags have another text. `texts` has the old and the new ones, by column."""

    part: InputPart
    texts: Mapping[int, tuple[Any, Any]]

    @property
    def line(self) -> int:
        return self.part.line

    def cells(self, width: int) -> PartCells:
        cells = self.part.cells(width)
        columns = list(cells.columns)
        for index, (old, new) in self.texts.items():
            encoded = pc.dictionary_encode(columns[index])
            written = encoded.dictionary
            respelled = new.take(pc.index_in(tag_strings(written), value_set=old))
            others = written if pa.types.is_string(written.type) else plain_strings(written)
            columns[index] = pc.coalesce(respelled, others).take(encoded.indices)
        encoded_columns = {index: column for index, column in cells.encoded.items() if index not in self.texts}
        return replace(cells, columns=columns, encoded=encoded_columns)

    def record(self, row: int) -> tuple[int, str]:
        return self.part.record(row)

    def head(self) -> _RespelledPart:
        return replace(self, part=self.part.head())


def with_tag_texts(table: InputTable, texts: Mapping[int, Mapping[str, str]]) -> InputTable:
    """Return the table with the `tag_texts` of some columns."""
    arrays = {index: (pa.array(list(each)), pa.array(list(each.values()))) for index, each in texts.items()}

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return (_RespelledPart(part, arrays) for part in table.parts(progress))

    examples = ((table.layout.names[index], *next(iter(each.items()))) for index, each in texts.items())
    notes = (f"with {old} in {name} as the tag {new}" for name, old, new in examples)
    return replace(table, parts=parts, format_notes=(*table.format_notes, *notes), is_standard=False)
