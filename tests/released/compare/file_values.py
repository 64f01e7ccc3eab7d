"""Draws the value columns of a generated file: each cell's text together with its true value."""

from dataclasses import dataclass
from random import Random

from tests.released.compare.file_locales import Locale

# Headers separated by bars, the unit, and the range. Many headers have a word that suggests a coordinate or a time,
# and the units W, N and S are also points of the compass.
QUANTITIES = (
    ("Power|Leistung|Puissance|Potencia|Мощность|output|motor|PV1", "W", 0, 5_000),
    ("LNG pump|Roof E/W|Long string|Coordinator|West array|Lat pulldown|LON gateway|Position lamp", "W", 0, 4_000),
    ("LNG pump|Roof E/W|Long string|Coordinator|GPS module|standby|output|East/West inverter", "W", 1, 90),
    ("Force|Kraft|Lat force|Lateral load|N/S anchor|Thrust", "N", 0, 80),
    ("Conductance|Leitwert|South probe|Lat. sensor", "S", 0, 9),
    ("wind|Wind direction|Windrichtung|Heading", "°W", 250, 290),
    ("Azimuth|Tilt|Phase angle", "°", 0, 359),
    ("Temperature|Außentemperatur|Température|温度|Day tank|T1", "°C", -25, 40),
    ("Energy|Zählerstand|Consumo|Year total|Month to date|Import", "kWh", 900, 2_500_000),
    ("Active power|Wirkleistung|Net load|Second stage", "kW", -900, 1_900),
    ("Humidity|Feuchte|SoC|Zone valve", "%", 0, 100),
    ("Voltage|Spannung|U L1-N", "V", 215, 245),
    ("Pressure|Druck|PT-101.PV", "bar", 0, 16),
    ("Log time|Cycle time|Uptime|Response time|Laufzeit", "s", 100, 159),
)
COORDINATE_HEADERS = (
    ("lat", "lon"),
    ("Latitude", "Longitude"),
    ("LAT", "LNG"),
    ("Lat", "Long"),
    ("GPS Latitude", "GPS Longitude"),
    ("pos_lat", "pos_lon"),
    ("LATITUDE N/S", "LONGITUDE E/W"),
    ("Breitengrad", "Längengrad"),
    ("Latitud", "Longitud"),
    ("y", "x"),
)
WORDS = {
    "Status": ("OK", "Fault", "Standby"),
    "Wind from": ("N", "W", "SW", "E"),
    "Error code": ("007", "012", "040"),
    "Firmware": ("1.2.10", "1.3.0"),
    "Initials": ("NA", "JB", "na", "Li"),
    "Running": (True, False),
}


@dataclass
class ValueColumn:
    """A column as it is written, and the values that it means. None stands for a missing value."""

    header: str
    cells: list[str]
    values: list[float | str | bool | None]


def _quantity(random: Random, rows: int, locale: Locale) -> ValueColumn:
    headers, unit, low, high = random.choice(QUANTITIES)
    header = random.choice(headers.split("|"))
    suffix = random.choice(("", "", unit, unit, f" {unit}"))
    if not suffix:
        header += random.choice(("", f" ({unit})", f" [{unit}]"))

    digits = random.choice((0, 0, 1, 1, 2, 3, 4))
    # Without decimals, nothing would tell a group separator from a decimal mark.
    thousands = locale.thousands if digits and random.random() < 0.3 else ""
    marks = str.maketrans({".": locale.decimal, ",": thousands})
    values = [round(random.uniform(low, high), digits) for _ in range(rows)]
    column = ValueColumn(header, [f"{value:,.{digits}f}".translate(marks) + suffix for value in values], values)

    if random.random() < 0.2:
        missing = random.choice(("", "", "n/a", "-", "NaN", "#DIV/0!", "null"))
        for row in random.sample(range(rows), rows // 6):
            column.cells[row] = missing
            column.values[row] = None
    return column


def _coordinates(random: Random, rows: int, locale: Locale) -> list[ValueColumn]:
    style = random.choice(("{size}{side}", "{size}{side}", "{size} {side}", "{size}°{side}", "{sign}{size}"))
    digits = random.choice((2, 4, 6))
    headers = random.choice(COORDINATE_HEADERS)
    columns = []
    for header, limit, sides in zip(headers, (80, 170), ("NS", "EW"), strict=True):
        center = random.uniform(-limit, limit) if random.random() < 0.85 else 0
        values = [round(center + random.uniform(-0.5, 0.5), digits) for _ in range(rows)]
        cells = [
            style.format(size=f"{abs(value):.{digits}f}", side=sides[value < 0], sign="-" * (value < 0))
            for value in values
        ]
        columns.append(ValueColumn(header, [cell.replace(".", locale.decimal) for cell in cells], values))
    return [random.choice(columns)] if "itud" in headers[0] and random.random() < 0.3 else columns


def _words(random: Random, rows: int) -> ValueColumn:
    header = random.choice(list(WORDS))
    values = random.choices(WORDS[header], k=rows)
    values[random.randrange(rows)] = WORDS[header][-1]  # a column of only NA would be one without values
    return ValueColumn(header, [value if isinstance(value, str) else str(value).lower() for value in values], values)


def draw_values(random: Random, rows: int, locale: Locale) -> list[ValueColumn]:
    """Return one to six columns with different headers."""
    columns = [_quantity(random, rows, locale) for _ in range(random.choice((1, 1, 2, 3)))]
    if random.random() < 0.15:
        columns += _coordinates(random, rows, locale)
    if random.random() < 0.2:
        columns.append(_words(random, rows))
    return list({column.header: column for column in columns}.values())
