"""Tells a suffix that carries a number's sign, as in 70.6693W, from a unit of measure, as in 70W."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.values import NORTH_OR_EAST, SOUTH_OR_WEST

_HEMISPHERE = re.compile(f"{NORTH_OR_EAST}|{SOUTH_OR_WEST}")
_COORDINATE_NAME = re.compile(
    r"latitud|longitud|breite|l(?:ä|ae)ngengrad|[ck]oord|широта|долгота|[纬经緯経經]度"
    r"|\b(?:gps)?(?:lat|lon|long|lng|länge|n s|e w)\b"
)
_QUANTITY_NAME = re.compile(
    r"power|watt|leistung|puissance|poten[czt]|vermogen|load|consum|wave|conduct|siemens|duration|\b(?:p|pv|pwr|sec)\b"
)
# Credit and debit, the two sides of a power factor, and a minus after the unit.
_OTHER_SIGN = re.compile(r"(?i:[cd]r|credit|debit|cap|lead|leading|neg)\.?|.*[-−]")
_EAST_OR_WEST = re.compile(r"[°º]?O")  # Ost, but also oeste and ouest
_PRECISE_DEGREES = re.compile(r"(?:1[0-7]\d|0?\d?\d)[.,]\d{4,}\s?\D+")


def _words(header: str) -> str:
    return re.sub(r"[\W\d_]+|(?<=[a-z])(?=[A-Z])", " ", header).lower()


def _names_coordinate(header: str) -> bool:
    return bool(_COORDINATE_NAME.search(_words(header))) and not _QUANTITY_NAME.search(_words(header))


def are_hemispheres(suffixes: Collection[str], header: str) -> bool:
    """Return whether the suffixes of a column's numbers certainly are points of the compass."""
    if not suffixes or not all(map(_HEMISPHERE.fullmatch, suffixes)):
        return False
    if set(suffixes) == {"s"}:  # lat may be a latency
        return "latitud" in header.lower()
    return _names_coordinate(header) or all(suffix[0] in "°º" for suffix in suffixes)


def check_suffix(unit: str, header: str, cells: Sequence[str], *, has_other_coordinate: bool) -> None:
    """Raise `DataFileError` if the `unit` that would be removed from a column's numbers may be their sign."""
    cells = [cell for cell in cells if cell.endswith(unit)]
    advice = f"--type '{header}=TEXT' to keep it, or --type '{header}=DOUBLE' to store the numbers without it"
    is_precise = unit != "s" and 2 * sum(bool(_PRECISE_DEGREES.fullmatch(cell)) for cell in cells) > len(cells)
    has_decimals = any(re.search(r"[.,]\d", cell) for cell in cells)
    is_suspect = len(unit) > 1 or _names_coordinate(header) or is_precise or (has_other_coordinate and has_decimals)
    is_suspect = is_suspect and not _QUANTITY_NAME.search(_words(header))
    if is_suspect and re.fullmatch(SOUTH_OR_WEST, unit):
        name = "latitude" if unit[0] in "Ss" else "longitude"
        advice = f"--rename '{header}={name}' to store negative coordinates, {advice}"
    elif not (_OTHER_SIGN.fullmatch(unit) or (is_suspect and _EAST_OR_WEST.fullmatch(unit))):
        return
    raise DataFileError(
        f"column {header}: the {unit} of {cells[0] if cells else 'its numbers'} may be a sign: use {advice}"
    )
