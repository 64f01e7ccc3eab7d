"""The interface between the formats and the import driver."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.batch import ImportBatch
from iotdb_cluster.cli.import_export.files.extents import TableExtent, TreeExtent
from iotdb_cluster.cli.import_export.files.input_table import ProgressCallback
from iotdb_cluster.cli.import_export.files.sources import InputSource


@dataclass(frozen=True, slots=True)
class ImportReporter:
    """The output of an import to the user: lines of text and, on a terminal, a progress bar."""

    print_lines: Callable[..., None]
    progress_bar: Callable[[str, int], AbstractContextManager[ProgressCallback]] | None = None

    def track_progress(
        self, source: InputSource | PlannedInput, activity: str = ""
    ) -> AbstractContextManager[ProgressCallback]:
        """Return a context manager for a progress bar. It yields a callback that takes the number of bytes read."""
        title = f"{source.title}: {activity}" if activity else source.title
        return nullcontext(lambda _: None) if self.progress_bar is None else self.progress_bar(title, source.size)


class InputScan(NamedTuple):
    """One pass over the batches of an input. Only a pass that `writes` may change the schema on the server."""

    progress: ProgressCallback = lambda _: None
    start: int = 0
    only: Container[int] | None = None
    writes: bool = False
    names_stored_tables: bool = False  # without `writes`, tablets of line protocol otherwise name their source

    def includes(self, position: int) -> bool:
        return position >= self.start and (self.only is None or position in self.only)


class InputCell(NamedTuple):
    """A reference to one row of a batch of an input, for error messages."""

    input: PlannedInput
    batch: ImportBatch
    row: int


class NewColumn(NamedTuple):
    """A column that an input would add to a table. `remedy` tells the user how to import it without that column."""

    database: str
    table: str
    name: str
    is_tag: bool
    remedy: str


class PlannedInput(ABC):
    """A file, sheet or set of TsFiles that is ready to import. Every scan divides it into the same batches."""

    source: InputSource
    header: str | None = ""  # the start of FILE.failed; None if the format has no records to write there
    record_name = "rows"
    device_rows = 0  # an estimate of the rows in all tablets
    may_overwrite = False  # planning could not rule out that one of its values shares a series and time with another
    has_generations = False  # its later values replace earlier ones by design
    is_plain = False  # nothing had to be guessed
    is_undated = False  # its table has one row for each key
    scans_in_dry_run = False

    @property
    def title(self) -> str:
        return self.source.title

    @property
    def size(self) -> int:
        return self.source.size

    @abstractmethod
    def batches(self, scan: InputScan) -> Iterator[ImportBatch]: ...

    @abstractmethod
    def describe(self) -> list[str]:
        """Return the plan, as lines for the user."""

    @abstractmethod
    def extents(self) -> Iterable[TableExtent | TreeExtent]:
        """Return bounds that include every value of the input."""

    @abstractmethod
    def separation_advice(self, column: str, /) -> str:
        """Return how to store the input apart from another device's rows. `column` has a changed value."""

    def line_summary(self, _stored_rows: int, _rejected_rows: int, _rejected_lines: int, /) -> str:
        """Return how many lines had each outcome. Only an input that has a `header` is asked."""
        return ""

    def block_start_between(self, _line: int, _later_line: int, /) -> int | None:
        """Return the line of a repeated header or a comment between two lines, or None if there is none."""
        return None

    def writes_attributes(self) -> bool:
        """Return whether a tablet of the input may have an attribute."""
        return False

    def as_rejected(self, records: list[str], /) -> list[str]:
        """Return the header or some records as they are written to FILE.failed."""
        return records

    def new_columns(self) -> Iterable[NewColumn]:
        """Return the columns that the input would add to tables, including those of new tables."""
        return ()

    def remarks(self) -> list[str]:
        """Return notes for the user about the last scan, such as renamed columns."""
        return []

    def label_of(self, _cell: InputCell, _target: int, /) -> str:
        """Return the header of a value column if its values in a cell's batch may name a device; else ""."""
        return ""

    def conflict_cause(self, _first: InputCell, _second: InputCell, _in_blocks: bool, /) -> str:
        """Return the likely reason why two values of this input have the same series and time, and the remedy."""
        return "correct the times or the tags"

    def resume_key(self, command: str, /) -> str:
        """Return the text that must be unchanged for a saved position to be valid."""
        status = self.source.path.stat()
        return f"{status.st_size} {status.st_mtime_ns} {command}"

    def resume_message(self, _position: int, records: int, /) -> str:
        return f"{self.title}: resuming after {records:,} {self.record_name}"
