"""The options of an import, and the errors for files that cannot be imported as they are."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields
from datetime import UTC, tzinfo
from enum import StrEnum

from iotdb_cluster.common.value_types import ClientType


class DataFileError(Exception):
    """The file is ambiguous or unreadable. The message names the cause and the option that resolves it."""


class NoRecords(DataFileError):
    """The file or sheet has no rows to import. Among several files, it is skipped."""


class DateOrder(StrEnum):
    """The part that comes first in a date such as 11.06.24, as a value of --time-format. The most usual is first."""

    DAY = "day-first"
    MONTH = "month-first"
    YEAR = "year-first"


class Suffix(StrEnum):
    """The meanings of a letter such as W after a number, as values of --suffix."""

    UNIT = "unit"
    HEMISPHERE = "hemisphere"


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
    zone_doubt: str = ""  # why the machine's zone cannot be relied on, if it is the zone
    force_zone: bool = False  # the given zone applies even if the file states another
    shift_skipped_times: bool = False  # accept local times that the clocks skip
    midnight: str | None = None  # whether 00:00 is the "start" or the "end" of its date
    repeated_hour: str | None = None  # "first" or "second", where the order of the rows does not show it
    suffixes: Mapping[str, Suffix] = field(default_factory=dict)  # by column
    separator: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    quoting: str | None = None  # "standard", "iotdb" or "postgres"
    formula_escape: bool = True  # reverse the escape of `formulas`
    sheet: str | None = None
    skip_rows: int | None = None  # lines above the header
    names: tuple[str, ...] = ()  # column names for a file without a header
    pad_short_rows: bool = False  # rows with too few fields lack their last cells
    nulls: tuple[str, ...] = ()  # additional words for an empty value
    types: Mapping[str, ClientType] = field(default_factory=dict)  # by column, `*` for all others
    rename: Mapping[str, str] = field(default_factory=dict)  # column -> measurement or path; "" excludes it
    last_wins: bool = False  # keep the last of several values for one series and time
    replace: bool = False  # replace stored values that differ from the input's
    precision: str = "ms"  # the server's timestamp precision
    database: str | None = None  # None imports into the tree
    table: str | None = None
    reference: bool = False  # the table is a reference table
    is_undated: bool = False  # this and the next follow from the options and the existing table
    stored_key: tuple[str, ...] = ()  # the tags of an undated table
    file_tags: tuple[str, ...] = ()  # NAME or NAME=PATTERN
    sheet_tags: tuple[str, ...] = ()
    block_tag: str | None = None  # NAME=PATTERN, for the line above each block of rows
    group_column: str | None = None  # starts each group of columns, and names its device
    default_policy: str | None = None  # of an InfluxDB export with several retention policies
    source_version: str | None = None  # the IoTDB release that wrote the TsFiles
    server: str = ""  # HOST:PORT

    @property
    def tag_option(self) -> str:
        """The spelling of the option for `device_columns` that suits the target, for messages."""
        return "--device-column" if self.database is None else "--tag"

    @property
    def time_pattern(self) -> str:
        """The strptime pattern of the times, or "" if none was given."""
        return self.time_format if self.time_format and "%" in self.time_format else ""

    @property
    def date_order(self) -> DateOrder | None:
        return next((order for order in DateOrder if order == self.time_format), None)

    def refuse_others(self, applicable: Collection[str], files: str) -> None:
        """Raise `DataFileError` for a given option that is neither general nor among the `applicable` fields."""
        defaults = Options()
        for name in (each.name for each in fields(self) if each.name not in {*_GENERAL_FIELDS, *applicable}):
            if getattr(self, name) != getattr(defaults, name):
                option = self.tag_option if name == "device_columns" else _SPELLINGS.get(name)
                raise DataFileError(f"{option or '--' + name.replace('_', '-')} does not apply to {files}")


# The fields of `Options` that every format uses, or that are set without an option.
_GENERAL_FIELDS = (
    *("device", "database", "table", "time_format", "last_wins", "replace"),
    *("zone", "zone_name", "zone_doubt", "precision", "server"),
)
# The options that are not named like their fields.
_SPELLINGS = {
    "zone_given": "--zone",
    "suffixes": "--suffix",
    "formula_escape": "--no-formula-escape",
    "nulls": "--null",
    "types": "--type",
    "file_tags": "--file-tag",
    "sheet_tags": "--sheet-tag",
}
TIME_FORMATS = ("s", "ms", "us", "ns", "min", "h", "d", "excel", *DateOrder)


def assignment(column: object, value: str) -> str:
    """Return the argument `COLUMN=VALUE` of --type or --rename as one word for a shell."""
    return shlex.quote(f"{column}={value}")
