"""The options of an import, and the errors for files that cannot be imported as they are."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, tzinfo

from iotdb_cluster.common.value_types import ClientType


class DataFileError(Exception):
    """The file is ambiguous or unreadable. The message names the cause and the option that resolves it."""


class NoRecords(DataFileError):
    """The file or sheet has no rows to import. Among several files, it is skipped."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of an import.

    None or an empty value means detection from the file. Columns are given by name or by number, from 1.
    """

    device: str | None = None  # for columns without a path; with device columns, the prefix of their values
    device_columns: tuple[str, ...] = ()  # one path level each
    measurement_column: str | None = None
    wide: bool = False  # do not look for tag columns
    time: tuple[str, ...] = ()  # the columns that make up the time, in this order
    time_format: str | None = None  # one of TIME_FORMATS, or a strptime pattern
    zone: tzinfo = UTC  # applies to times without an offset
    zone_name: str = "UTC"
    zone_given: bool = False
    separator: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    quoting: str | None = None  # "standard" or "iotdb"
    formula_escape: bool = True  # reverse the escape of `formulas`
    sheet: str | None = None
    skip_rows: int | None = None  # lines above the header
    names: tuple[str, ...] = ()  # column names for a file without a header
    nulls: tuple[str, ...] = ()  # additional words for an empty value
    types: Mapping[str, ClientType] = field(default_factory=dict)  # by column, `*` for all others
    rename: Mapping[str, str] = field(default_factory=dict)  # column -> measurement or path; "" excludes it
    last_wins: bool = False  # keep the last of several values for one series and time
    precision: str = "ms"  # the server's timestamp precision
    # Resume files contain a hash of the repr, so the class name and the fields above must not change, and new fields
    # must stay out of the repr.
    database: str | None = field(default=None, repr=False)  # None imports into the tree
    table: str | None = field(default=None, repr=False)
    file_tags: tuple[str, ...] = field(default=(), repr=False)  # NAME or NAME=PATTERN
    sheet_tags: tuple[str, ...] = field(default=(), repr=False)
    source_version: str | None = field(default=None, repr=False)  # the IoTDB release that wrote the TsFiles
    server: str = field(default="", repr=False)  # HOST:PORT

    @property
    def resume_suffix(self) -> str:
        """The part of the resume key for destination options that the repr omits; empty if none is set."""
        fields = self.database, self.table, self.file_tags, self.sheet_tags
        return repr((self.server, *fields)) if any(fields) else ""


TIME_FORMATS = ("s", "ms", "us", "ns", "excel", "day-first", "month-first")
