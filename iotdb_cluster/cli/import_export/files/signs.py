"""Tells a suffix that carries a number's sign, as in 70.6693W, from a unit of measure, as in 70W."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.decisions import Basis, Decision, decide
from iotdb_cluster.cli.import_export.files.evidence import CompassEvidence
from iotdb_cluster.cli.import_export.files.options import DataFileError, Suffix, assignment


class _Axis(NamedTuple):
    name: str
    letters: frozenset[str]
    degrees_max: int
    full_names: str
    abbreviation: str
    homonyms: str  # names that have other meanings too


_LATITUDE = _Axis("latitude", frozenset("ns"), 90, r"latitud(?!inal)|breitengrad|широта|[纬緯]度", "lat", "breite|n s")
_LONGITUDE = _Axis(
    "longitude",
    frozenset("ew"),
    180,
    r"longitud(?!inal)|l(?:ä|ae)ngengrad|долгота|[经経經]度",
    "lon",
    "long|lng|länge|e w",
)
_POSITION_WORDS = re.compile(r"\bgps|\b(?:gnss|geo(?:gr\w*)?|wgs|pos|position|[ck]oord(?:s|inate[ns]?|enadas?)?)\b")
# These say how a value is written or derived, and not what was measured.
_FORM_WORDS = re.compile(r"\b(?:deg|degrees?|grad|dd|decimal|raw|val|value|avg|mean|filtered|smoothed|corrected)\b")
_QUANTITY_NAME = re.compile(
    r"power|watt|leistung|puissance|poten[czt]|vermogen|load|consum|wave|conduct|siemens|duration|force"
    r"|wind|direction|richtung|heading|bearing|course|azimut|\b(?:p|pv|pwr|sec|dir)\b"
)
# Credit and debit, the two sides of a power factor, and a minus after the unit.
_OTHER_SIGN = re.compile(r"(?i:[cd]r|credit|debit|cap|lead|leading|neg)\.?|.*[-−]")
_PRECISE_DECIMALS = 3  # about 100 m; few meters show as many


def _words(header: str) -> str:
    return " ".join(re.sub(r"[\W\d_]+|(?<=[a-z])(?=[A-Z])", " ", header).lower().split())


class _Name:
    """What the name of a column says about one axis of a position."""

    def __init__(self, header: str, axis: _Axis) -> None:
        words = _words(header)
        core, position_words = _POSITION_WORDS.subn("", words)
        core = " ".join(_FORM_WORDS.sub("", core).split())
        short_names = rf"\b(?:{axis.abbreviation}|{axis.homonyms})\b"
        rest, axis_words = re.subn(rf"\w*(?:{axis.full_names})\w*|{short_names}", "", core)

        self.subject = [word for word in rest.split() if word not in ("x", "y", *axis.letters)]  # `ship` in `ship lon`
        self.is_full = bool(re.search(axis.full_names, words))
        is_abbreviated = axis.abbreviation in core.split()
        self.mentions_axis = bool(axis_words or position_words)
        # The last word says what a column is: `site long` may be a longitude, but `long string` is a string.
        last_word = core.rpartition(" ")[2]
        self.ends_with_axis = bool(re.fullmatch(short_names, last_word)) or (self.mentions_axis and not self.subject)
        self.ends_with_abbreviation = last_word == axis.abbreviation
        self.is_quantity = bool(_QUANTITY_NAME.search(words)) and not self.ends_with_abbreviation
        self.is_coordinate = self.is_full or (
            not self.subject and (is_abbreviated or bool(axis_words and position_words))
        )


@dataclass(frozen=True)
class CompassColumn:
    """A column whose numbers end in what may be points of the compass. `new_name` and `option` are the user's."""

    header: str
    new_name: str
    cells: CompassEvidence
    option: Suffix | None

    @cached_property
    def axis(self) -> _Axis:
        return _LATITUDE if self.cells.letters <= _LATITUDE.letters else _LONGITUDE

    @cached_property
    def name(self) -> _Name:
        return _Name(self.header, self.axis)

    @cached_property
    def fits_axis(self) -> bool:
        return self.cells.letters <= self.axis.letters and self.cells.largest <= self.axis.degrees_max

    @cached_property
    def has_angles(self) -> bool:
        """Whether the suffixes have a degree sign or are spelled out, so that they cannot be watts or siemens."""
        return all(len(suffix) > 1 for suffix in self.cells.suffixes)

    @cached_property
    def requested_meaning(self) -> list[Suffix]:
        """The meaning that --suffix or --rename gives to the suffixes, if any."""
        if self.option is not None:
            return [self.option]
        name = _Name(self.new_name.rpartition(".")[2], self.axis)
        if name.is_coordinate or name.ends_with_abbreviation or (name.mentions_axis and not name.subject):
            return [] if self.cells.suffixes == {"s"} and not name.is_full else [Suffix.HEMISPHERE]
        return [Suffix.UNIT] if name.is_quantity and not name.mentions_axis else []

    @cached_property
    def stated_meaning(self) -> list[Suffix]:
        """The meaning that the header gives to the suffixes, if any."""
        name = self.name
        are_seconds = self.cells.suffixes == {"s"} and not name.is_full  # lat may be a latency
        if name.is_coordinate and not are_seconds:
            return [Suffix.HEMISPHERE]
        return [Suffix.UNIT] if name.is_quantity or are_seconds else []


def choose_suffix(column: CompassColumn, columns: Collection[CompassColumn]) -> Decision[Suffix]:
    """Decide whether the suffixes of one of a file's `columns` are hemispheres."""
    name = column.name
    partners = [other for other in columns if other.axis != column.axis and other.fits_axis]
    if column.cells.suffixes == {"s"}:  # seconds, unless the partner's letters are in lower case too
        partners = [other for other in partners if all(map(str.islower, other.cells.suffixes))]
    elif not all(map(str.islower, column.cells.suffixes)):
        partners = [other for other in partners if other.cells.suffixes != {"s"}]
    namesakes = [other for other in partners if other.name.subject == name.subject]
    has_named_partner = any(other.name.mentions_axis for other in namesakes)
    is_named_pair = column.fits_axis and name.mentions_axis and has_named_partner and not name.is_quantity

    # A letter after a number is usually a unit. That does not hold for an angle, or under a name that may be an axis.
    is_bare_pair = bool(namesakes) and not name.subject  # x and y
    may_be_position = column.has_angles or name.ends_with_axis or is_bare_pair
    has_hint = is_bare_pair or name.ends_with_abbreviation or (name.mentions_axis and not name.subject)
    has_hint = has_hint or ((bool(partners) or name.mentions_axis) and not may_be_position)  # enough for a question
    resembles_position = (
        column.cells.decimals >= (1 if has_hint else _PRECISE_DECIMALS)
        or len(column.cells.letters) > 1
        or (column.has_angles and any(other.has_angles for other in partners))
    )
    return decide(
        Suffix,
        option=column.requested_meaning,
        stated=[Suffix.HEMISPHERE] if is_named_pair else column.stated_meaning,
        possible=list(Suffix) if column.fits_axis else [Suffix.UNIT],
        usual=() if may_be_position else [Suffix.UNIT],
        pattern=[Suffix.HEMISPHERE if resembles_position else Suffix.UNIT],
    )


def check_suffix(column: CompassColumn, decision: Decision[Suffix], *, has_type: bool) -> None:
    """Raise `DataFileError` if the sign of a column's numbers is in doubt. `has_type` is set by --type."""
    example = column.cells.negative_example
    if not example or decision.basis is Basis.OPTION:
        return
    if decision.reading is Suffix.HEMISPHERE:
        is_doubtful = decision.is_guess or Basis.VALUES in decision.overruled
    else:
        is_contested = decision.basis is Basis.PATTERN or Basis.PATTERN in decision.overruled
        may_be_axis = decision.is_guess or (column.fits_axis and column.name.mentions_axis)
        is_doubtful = is_contested and may_be_axis and not has_type
    if is_doubtful:
        choices = " or ".join(f"--suffix {assignment(column.header, meaning)}" for meaning in Suffix)
        raise DataFileError(
            f"column {column.header}: {example} may be a positive number with a unit, or a negative "
            f"{column.axis.name}: use {choices}"
        )


def check_unit(unit: str, header: str, cells: Sequence[str]) -> None:
    """Raise `DataFileError` if the `unit` of a column's numbers is a sign for which there is no convention."""
    cells = [cell for cell in cells if cell.endswith(unit)]
    name = _Name(header, _LONGITUDE)
    is_precise = any(re.search(r"[.,]\d{4}", cell) for cell in cells)
    may_be_longitude = not name.is_quantity and (len(unit) > 1 or name.mentions_axis or is_precise)
    is_east_or_west = may_be_longitude and unit.lstrip("°º") == "O"  # Ost, but also oeste and ouest
    if is_east_or_west or _OTHER_SIGN.fullmatch(unit):
        raise DataFileError(
            f"column {header}: the {unit} of {cells[0] if cells else 'its numbers'} may be a sign: "
            f"use --type {assignment(header, 'TEXT')} to keep it, "
            f"or --type {assignment(header, 'DOUBLE')} to store the numbers without it"
        )
