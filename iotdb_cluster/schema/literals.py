"""The rules by which each dialect turns untyped values into a series type and into typed columns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema.cells import (
    Cell,
    CellErrors,
    TimeParser,
    infer_cell,
    read_cells,
    read_date,
    read_each,
    read_value,
)
from iotdb_cluster.schema.inference import InferenceRules, Value, convert, infer_type, insert_failure
from iotdb_cluster.schema.paths import path_does_not_exist


@dataclass(frozen=True, slots=True)
class LiteralRules:
    """A dialect's rules for inferring types from untyped values, parsing them and reporting failures.

    `infer` returns the type of the series that a value creates. `read` converts a column to a series' type.
    `failure(device, errors, missing)` builds the error of a write: `errors` has the invalid cells by measurement, and
    `missing` the measurements without a series, each with the reason if one is known.
    """

    infer: Callable[[str | int, InferenceRules], ClientType]
    read: Callable[[Sequence[Cell], ClientType, TimeParser], tuple[Column, CellErrors]]
    failure: Callable[[str, Mapping[str, CellErrors], Mapping[str, CallerError | None]], CallerError]


def _current_failure(
    device: str, errors: Mapping[str, CellErrors], missing: Mapping[str, CallerError | None]
) -> CallerError:
    """Build an insert error that lists the failures of the first incomplete row, as Apache IoTDB 2.0 does."""
    row = 0 if missing else min(min(rows) for rows in errors.values())
    causes = {name: (cause or path_does_not_exist(f"{device}.{name}")).message for name, cause in missing.items()}
    causes |= {name: rows[row] for name, rows in errors.items() if row in rows}
    return CallerError(
        Status.STORAGE_ENGINE_ERROR,
        f"Fail to insert measurements [{', '.join(causes)}] caused by [{', '.join(causes.values())}]",
    )


def _legacy_failure(
    device: str, errors: Mapping[str, CellErrors], missing: Mapping[str, CallerError | None]
) -> CallerError:
    if errors:
        first = next(iter(errors.values()))
        return insert_failure(list(errors), first[min(first)])
    cause = next(filter(None, missing.values()), None)
    return cause or path_does_not_exist(*(f"{device}.{name}" for name in missing))


def _read_legacy(cells: Sequence[Cell], kind: ClientType, _: TimeParser) -> tuple[Column, CellErrors]:
    return read_each(cells, kind, lambda cell: convert(str(cell), kind.stored_type))


def _read_either(cells: Sequence[Cell], kind: ClientType, parse_time: TimeParser) -> tuple[Column, CellErrors]:
    """Read each cell by the current rules or, if they reject it, by those of 0.12."""

    def read(cell: str | int) -> Value:
        try:
            return read_value(cell, kind, parse_time)
        except CallerError as error:
            try:
                value = convert(str(cell), kind.stored_type)
                if kind is ClientType.DATE:  # clients fail to read any number that is not a date
                    return read_date(f"{str(value)[:4]}-{str(value)[4:6]}-{str(value)[6:]}")
            except CallerError:
                raise error from None
        # A BLOB is stored with one character per byte.
        return value.decode("latin-1").encode() if isinstance(value, bytes) else value

    return read_each(cells, kind, read)


CURRENT_LITERALS = LiteralRules(infer_cell, read_cells, _current_failure)
LEGACY_LITERALS = LiteralRules(
    lambda cell, rules: ClientType(infer_type(str(cell), rules)), _read_legacy, _legacy_failure
)
# For MQTT, which cannot report errors to devices: new series get current types, and both notations are accepted.
LENIENT_LITERALS = LiteralRules(infer_cell, _read_either, _current_failure)
