"""The choices in which the expressions of the dialects differ, where they otherwise share a translation."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class Conventions:
    """The conventions of a dialect's `TypeRules`. The defaults are those of table sessions."""

    computes_in_micros: bool = False  # a computed time has microseconds instead of the cluster's unit
    has_durations: bool = True  # times and their differences are numbers in the cluster's unit
    has_wall_clock_literals: bool = False  # the type `timestamp` has no zone
    prefers_later_instant: bool = False  # for a wall-clock time that occurs twice
    west_is_positive: bool = False  # in the offset of a zone
    has_decimal_fields: bool = False  # EXTRACT has PostgreSQL's fields, and returns exact decimals
    has_year_zero: bool = True
    date_bin_takes_any_width: bool = True  # also months, and 0
    has_standard_frames: bool = False  # EXCLUDE, and offsets that take the type of the sort key
    interpolates_infinity: bool = True  # a percentile between infinite values is not NaN
    abbreviates_booleans: bool = False  # as t and f, in the text of an array
    reports_sqlstates: bool = False

    def sqlstate(self, code: str) -> str:
        """Return the SQLSTATE for `values.failure`, which is empty if clients expect a status code."""
        return code if self.reports_sqlstates else ""


TABLE_CONVENTIONS = Conventions()
