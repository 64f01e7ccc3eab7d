"""Chooses the tags of a new table. A field cannot become a tag later, so import asks when it is unsure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from iotdb_cluster.cli.import_export.files.headers import declared_categories, normalize_header
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.tags import TagColumns, suspected_tags, tag_columns
from iotdb_cluster.cli.import_export.files.values import FALSE, NO_NUMBER, NO_VALUE, TRUE

_PLACES = "device|plant|site|station|asset|host|node|building|farm|facility|location|anlage|standort"
# Under one of these names alone, a number is usually a reading.
_EQUIPMENT = (
    "sensor|entity|meter|machine|equipment|turbine|inverter|logger|gateway|vehicle|truck|ship|vessel|room|well|city"
)
_SUFFIX = "(?:id|name|no|nr|number|key|serial|uuid)"
_DEVICE_ID = re.compile(
    rf"(?:.*_)?(?:{_PLACES}|{_EQUIPMENT}|pump|tank|unit|source|system)_?{_SUFFIX}|(?:plant|site|station)_?code"
    r"|dev_?eui|imei|mmsi|vin"
)
_POSSIBLE_ID = re.compile(rf"{_PLACES}|(?:.*_)?(?:id|uuid)|serial_?{_SUFFIX}?|mac(?:_address)?")
# These identify something that changes during the life of a device.
_EVENT_ID = re.compile(
    r"(?:.*_)?(?:batch|lot|order|job|run|trip|shift|session|event|alarm|error|fault|status|state|mode|quality|message"
    r"|msg|record|row|recipe|product|operator|driver|type)_(?:id|uuid)"
)
STATES = frozenset({*TRUE, *FALSE, "ok", "running", "stopped", "idle", "fault", "open", "closed"}) - {"0", "1"}
_EMPTY = frozenset({*NO_NUMBER, *NO_VALUE})


def _name(header: str) -> str:
    return normalize_header(re.sub(r"(?<=[a-z])(?=[A-Z])|\.", "_", header)).strip("_")


def may_name_device(header: str) -> bool:
    """Return whether a header such as `turbine` or `plant_id` suits a column that identifies the device."""
    return any(re.fullmatch(pattern, _name(header)) for pattern in (_DEVICE_ID, _POSSIBLE_ID, _EQUIPMENT))


def _identifiers(table: InputTable, index: int) -> list[str]:
    """Return the sampled cells of a column if its name and contents may identify a device; otherwise none."""
    name = _name(table.layout.names[index])
    is_id = bool(_DEVICE_ID.fullmatch(name) or (_POSSIBLE_ID.fullmatch(name) and not _EVENT_ID.fullmatch(name)))
    if not is_id and not re.fullmatch(_EQUIPMENT, name):
        return []
    cells = [cell for row in table.layout.sample if index < len(row) and (cell := row[index].strip()) not in _EMPTY]
    reading = r"[+-]?\d*[.,]\d+" if is_id else r"[+-]?[\d.,]+\D*"
    has_readings = any(re.fullmatch(reading, cell) for cell in cells) or {cell.lower() for cell in cells} <= STATES
    return [] if has_readings else cells


def _may_guess(table: InputTable, options: Options) -> bool:
    return not (options.wide or table.tags or declared_categories(table.layout.names))


def may_search_tag(table: InputTable, options: Options) -> bool:
    """Return whether the options and the format leave it open how rows of equal time are kept apart."""
    return _may_guess(table, options) and not (options.device_columns or options.last_wins)


def detect_tags(table: InputTable, unassigned: Sequence[int], options: Options) -> set[int]:
    """Return the columns that name a device or a quantity in the tree, and those that hold a device's identifier."""
    if not _may_guess(table, options):
        return set()
    tags = tag_columns(table, unassigned, options)
    detected = set(tags.indexes) - {tags.type}
    for index in () if options.device_columns else unassigned:
        cells = _identifiers(table, index)
        name = _name(table.layout.names[index])
        is_constant = len(set(cells)) == 1 and (len(cells) > 1 or name not in ("id", "uuid"))
        if is_constant or (cells and _DEVICE_ID.fullmatch(name)):
            detected.add(index)
    return detected if len(detected) < len(unassigned) else set()


def possible_tags(table: InputTable, values: Sequence[int], tags: TagColumns, options: Options) -> list[int]:
    """Return the value columns that import asks about if they vary within a device."""
    if not _may_guess(table, options) or options.device_columns or len(values) < 2:
        return []
    possible = set(suspected_tags(table, values, tags, options))
    for index in values:
        cells = _identifiers(table, index)
        if len(set(cells)) < 0.9 * len(cells):  # otherwise it numbers the rows
            possible.add(index)
    return sorted(possible)
