"""Decides which values of failed rows an operator can still get stored, and in which order a replay writes them."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Sequence
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.kept_messages import KeptRow
from iotdb_cluster.dialects.write_outcomes import exceeds_limit, is_account_limit, most_severe, outcome_of
from iotdb_cluster.tables.errors import DEVICE_DENIED, FineTimestamp, OtherDevice, TableStatus, TimeCollision

SPLIT_VALUES_MAX = 5_000  # a wider row is kept as a whole


def is_settled(error: CallerError | None) -> bool:
    """Return whether a write has succeeded, or fails again until someone intervenes."""
    return isinstance(error, CreationDenied) or outcome_of(error).is_final


def is_repairable(error: CallerError) -> bool:
    """Return whether a write was rejected, but may succeed later with the same names and time.

    The hopeless cases are listed, and not the repairable ones, so that a new kind of error loses nothing.
    """
    is_malformed = error.code in (Status.SQL_PARSE_ERROR, Status.ILLEGAL_PARAMETER, Status.PATH_ILLEGAL) or (
        error.code is Status.EXECUTE_STATEMENT_ERROR and error.detailed_code == TableStatus.ILLEGAL_NAME
    )
    has_unusable_time = error.code is Status.OUT_OF_TTL or isinstance(error, TimeCollision | FineTimestamp)
    return is_settled(error) and not (is_malformed or has_unusable_time or isinstance(error, OtherDevice))


def row_key(row: KeptRow, attributes: Collection[str] = ()) -> Hashable:
    """Return a key that is equal for rows with the same time and tags, whatever the tags are called."""
    return row.time, frozenset(value for name, value in row.labels.items() if name.lower() not in attributes)


class FailedRow(NamedTuple):
    """A row, with the error of each value that is not stored."""

    row: KeptRow
    errors: dict[str, CallerError]

    @property
    def error(self) -> CallerError | None:
        """The error to report. One that calls for another attempt takes precedence."""
        return most_severe(self.errors.values())

    def rest(self) -> KeptRow:
        """Return the row without its stored values.

        A line with tags keeps `v` if `V` has failed, because `V` alone would be matched with the column of `v`.
        """
        folded = set(map(str.lower, self.errors if self.row.labels else ()))
        names = [name for name in self.row.values if name in self.errors or name.lower() in folded]
        return structs.replace(self.row, values={name: self.row.values[name] for name in names})

    def only(self, *, repairable: bool) -> FailedRow:
        errors = {name: error for name, error in self.errors.items() if is_repairable(error) is repairable}
        return FailedRow(self.row, errors)


class ValueRetry:
    """A second write of rejected rows with one row for each value, so that no value is held up by another.

    `rows` are to be written in order. They include the later rows with the same time, whose values could
    otherwise be overwritten. Rows whose source is among the `hopeless` are not tried again.
    """

    def __init__(
        self,
        written: Sequence[KeptRow],
        errors: Sequence[CallerError | None],
        hopeless: Collection[str] = (),
    ) -> None:
        self.rows: list[KeptRow] = []
        self._owners: list[int] = []
        self._written = written
        self._failed: dict[int, FailedRow] = {}
        times = set[int]()
        for number, (row, error) in enumerate(zip(written, errors, strict=True)):
            if error is None:
                is_repeated = row.time in times
            else:
                is_repeated = row.source not in hopeless and _is_worth_splitting(row, error)
            if is_repeated:
                times.add(row.time)
                self.rows += [structs.replace(row, values={name: value}) for name, value in row.values.items()]
                self._owners += [number] * len(row.values)
            elif error is not None:
                self._failed[number] = FailedRow(row, dict.fromkeys(row.values, error))

    def failed_rows(self, errors: Sequence[CallerError | None]) -> dict[int, FailedRow]:
        """Take the outcomes of `rows`, and return the original rows that are not stored in full, by their numbers."""
        for number, row, error in zip(self._owners, self.rows, errors, strict=True):
            if error is not None:
                failed = self._failed.setdefault(number, FailedRow(self._written[number], {}))
                failed.errors.update(dict.fromkeys(row.values, error))
        return dict(sorted(self._failed.items()))


def _is_worth_splitting(row: KeptRow, error: CallerError) -> bool:
    if exceeds_limit(error) and not is_account_limit(error):  # its values would use up the table's remaining columns
        return False
    if error.message.startswith(DEVICE_DENIED):
        return False
    return is_repairable(error) and 1 < len(row.values) <= SPLIT_VALUES_MAX


def replay_rounds[T](newest_first: Iterable[tuple[T, Collection[Hashable]]]) -> list[list[T]]:
    """Divide items into the fewest rounds such that each follows the newer items that share one of its keys.

    A replay only fills empty cells, so the newest value of a cell must be written first. Within a round, the oldest
    item comes first.
    """
    rounds: list[list[T]] = []
    next_round: dict[Hashable, int] = {}
    for item, keys in newest_first:
        number = max((next_round.get(key, 0) for key in keys), default=0)
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(item)
        next_round |= dict.fromkeys(keys, number + 1)
    return [items[::-1] for items in rounds]
