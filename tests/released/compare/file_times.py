"""Draws the times of a generated file, and writes them as its time columns."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

from tests.released.compare.file_locales import Locale
from tests.released.compare.file_values import ValueColumn

LAST_YEAR = 2026
SAMPLINGS = ("continuous", "continuous", "one-day", "daily", "weekly", "monthly", "yearly", "events")
SAMPLE_DAYS = ("day-per-week", "day-per-month", "day-per-month", "day-per-year")
ORDER_OPTIONS = {"dmy": "day-first", "mdy": "month-first", "ymd": "year-first"}


@dataclass
class TimeColumns:
    """The cells of a file's time columns by header, the options that its user gives, and words that describe it."""

    cells: dict[str, list[str]]
    options: list[str] = field(default_factory=list)
    traits: list[str] = field(default_factory=list)
    is_ambiguous: bool = False
    ends: ValueColumn | None = None  # if the rows are events


def _days(random: Random, sampling: str) -> list[datetime]:
    # Early days of a month are preferred, because they can be mistaken for a month.
    day = random.choice((1, random.randint(1, 12), random.randint(1, 12), random.randint(13, 28), 28))
    year = random.choice((random.randint(2009, LAST_YEAR - 1), LAST_YEAR - 1, LAST_YEAR - 2))
    first = datetime(year, random.choice((1, random.randint(1, 12), random.randint(1, 12))), day)
    count = random.choice((2, 3, 3, 4, 7, 12))
    if "year" in sampling:
        return [first.replace(year=year - back) for back in reversed(range(min(count, 7)))]
    if "month" in sampling:
        months = range(first.month - 1, first.month - 1 + count)
        return [first.replace(year=year + month // 12, month=month % 12 + 1) for month in months]
    if sampling == "events":
        return [first + timedelta(days) for days in sorted(random.sample(range(90), count))]
    count = {"one-day": 1, "continuous": min(count, 5), "daily": count * random.randint(1, 3)}.get(sampling, count)
    return [first + timedelta(number * (7 if "week" in sampling else 1)) for number in range(count)]


def draw_times(random: Random, zone: str) -> tuple[list[datetime], list[str]]:
    """Return the local times of a file's rows, and words that describe their sampling."""
    sampling = random.choice(SAMPLINGS + SAMPLE_DAYS)
    traits = [sampling]
    days = _days(random, sampling)
    if sampling == "events":
        times = [day + timedelta(seconds=at) for day in days for at in sorted(random.sample(range(86_400), 3))]
    elif sampling.endswith("ly"):
        hour = random.choice((0, 0, 6, 12))
        times = [day.replace(hour=hour) for day in days]
    else:
        start, end = random.choice(((0, 24), (0, 24), (0, 24), (8, 17)))
        minutes = range(60 * start, 60 * end, random.choice((15, 30, 60, 60, 60, 180)))
        times = [day + timedelta(minutes=minute) for day in days for minute in minutes]

    if len(times) > 5 and random.random() < 0.3:
        traits.append("gaps")
        outage = random.randrange(1, len(times) - 2)
        del times[outage : outage + random.randint(1, len(times) // 3)]
        times[2:] = [time for time in times[2:] if random.random() < 0.9]
    if random.random() < 0.15:
        traits.append("descending")
        times.reverse()

    # A local time that the clocks skip or repeat has no single true value.
    local = [time.replace(tzinfo=ZoneInfo(zone)) for time in times]
    return [time for time in local if time.utcoffset() == time.replace(fold=1).utcoffset()], traits


def _order_of(date_format: str) -> str:
    return "".join(re.findall("[a-z]", date_format.lower()))


def are_ambiguous(days: Sequence[date], date_format: str) -> bool:
    """Return whether a writer in another country could mean other dates by the same text.

    Those dates must be valid, sorted, and at most a year after LAST_YEAR. Dots and the name of a month nearly always
    follow the day, so there the other dates must also form a log of consecutive days, and the true ones must not be
    firsts of months.
    """
    if date_format.startswith("%Y"):
        return False
    has_month_name = "%b" in date_format
    has_usual_order = has_month_name or date_format.startswith(("%d.", "%-d."))
    texts = [re.sub(r"\D", " ", day.strftime(date_format.replace("%b", "%m"))) for day in days]
    rival_formats = ("%d %m %Y", "%m %d %Y", "%d %m %y", "%m %d %y", "%y %m %d")
    for rival_format in ("%y %m %d",) if has_month_name else rival_formats:
        try:
            rival = [datetime.strptime(text, rival_format).date() for text in texts]
        except ValueError:
            continue
        logged_days = len(set(rival))
        is_log = 1 < logged_days < len(rival) and (max(rival) - min(rival)).days < 1.5 * logged_days  # with an outage
        if has_usual_order and (not is_log or all(day.day == 1 for day in days)):
            continue
        if rival != list(days) and sorted(rival) in (rival, rival[::-1]) and max(rival).year <= LAST_YEAR + 1:
            return True
    return False


def _format_hint(date_format: str, letters: str) -> str:
    day, month, year = letters
    spellings = {"d": 2 * day, "m": 2 * month, "b": 3 * month, "y": 2 * year, "Y": 4 * year}
    return re.sub("%-?(.)", lambda match: spellings[match[1]], date_format)


def _absolute_times(random: Random, times: list[datetime]) -> TimeColumns:
    """Write times that state their own zone, which therefore overrides the zone of the machine."""
    styles = {
        "offset": ("timestamp", datetime.isoformat),
        "zulu": ("time", lambda time: f"{time.astimezone(UTC):%Y-%m-%dT%H:%M:%S.000Z}"),
        "unix-s": ("timestamp", lambda time: str(int(time.timestamp()))),
        "unix-ms": ("ts", lambda time: str(1000 * int(time.timestamp()))),
        "unix-min": ("Time (min)", lambda time: repr(time.timestamp() / 60)),
        "header-zone": ("Time (UTC+1)", lambda time: f"{time.astimezone(UTC) + timedelta(hours=1):%Y-%m-%d %H:%M:%S}"),
    }
    style = random.choice(list(styles))
    header, write = styles[style]
    return TimeColumns({header: list(map(write, times))}, traits=[style])


def _add_other_clock(random: Random, columns: TimeColumns, times: list[datetime], is_split: bool) -> None:
    """Add a column that looks like the time of the rows, but has another zone, another event or a duration."""
    utc = [time.astimezone(UTC) for time in times]
    later = [time + timedelta(seconds=random.randint(60, 4_000)) for time in times]
    if is_split:
        others = {
            "UTC time": [f"{time:%H:%M:%S}" for time in utc],
            "GPS time": [f"{time + timedelta(seconds=18):%H:%M:%S}" for time in utc],
            "Server time": [f"{time:%H:%M:%S}" for time in later],
            "Run time": [f"{random.randrange(9):02}:{random.randrange(60):02}:00" for _ in times],
            "Sunrise": [f"06:{time.day:02}" for time in times],
        }
    else:
        others = {
            "Received": [f"{time:%Y-%m-%d %H:%M:%S}" for time in later],
            "Upload time": [f"{time:%Y-%m-%d %H:%M:%S}" for time in later],
            "Calibration date": ["2008-04-03"] * len(times),
        }
    header = random.choice(list(others))
    items = list(columns.cells.items())
    items.insert(random.randint(1, len(items)), (header, others[header]))
    columns.cells = dict(items)
    columns.traits.append("other-clock")


def _ends(random: Random, times: list[datetime], time_format: str) -> ValueColumn:
    """Return the ends of events that start at these times. As with those, the repeated hour is left out."""
    ends = [
        (time.astimezone(UTC) + timedelta(minutes=random.randint(1, 3_000))).astimezone(time.tzinfo) for time in times
    ]
    known = [end if end.replace(fold=0).utcoffset() == end.replace(fold=1).utcoffset() else None for end in ends]
    return ValueColumn(
        random.choice(("End", "Cleared", "Ende", "Acknowledged at")),
        [end.strftime(time_format) if end else "" for end in known],
        [1000 * int(end.timestamp()) if end else None for end in known],
    )


def write_times(random: Random, times: list[datetime], locale: Locale) -> TimeColumns:
    """Choose the columns and formats in which a writer of this locale records the times."""
    if random.random() < 0.08:
        return _absolute_times(random, times)

    date_format = random.choice(locale.date_formats.split())
    clock_format = "%H:%M:%S" if any(time.second for time in times) else random.choice(("%H:%M", "%H:%M:%S", "%-H:%M"))
    if locale.zone.startswith("America") and random.random() < 0.5:
        clock_format = clock_format.replace("H", "I") + " %p"
    has_clock = any(time.hour or time.minute for time in times) or random.random() < 0.3
    is_split = has_clock and random.random() < 0.45
    is_combined = has_clock and not is_split
    evidence = random.choice(("unstated",) * 6 + ("hint", "hint", "iso-column", "option"))
    columns = TimeColumns({}, ["--zone", locale.zone], [date_format, evidence])

    header = random.choice((locale.date, *locale.timestamps)) if is_combined else locale.date
    if evidence == "hint":
        hint = _format_hint(date_format, random.choice((locale.letters, locale.letters, "dmy")))
        hint += random.choice(("", " hh:mm")) if is_combined else ""
        header += random.choice((" ({})", " ({})", " [{}]", " {}")).format(hint)
    first_format = f"{date_format} {clock_format}" if is_combined else date_format
    columns.cells[header] = [time.strftime(first_format) for time in times]
    if is_split:
        columns.cells[locale.clock] = [time.strftime(clock_format) for time in times]

    if evidence == "iso-column":
        columns.cells[random.choice(("ISO", "Billing day", "report_day"))] = [f"{time:%Y-%m-%d}" for time in times]
    elif has_clock and random.random() < 0.2:
        _add_other_clock(random, columns, times, is_split)
    elif is_combined and random.random() < 0.2:
        columns.ends = _ends(random, times, first_format)
        columns.options += ["--time", header]
    if evidence == "option" and (order := ORDER_OPTIONS.get(_order_of(date_format))):
        columns.options += ["--time-format", order]
    columns.is_ambiguous = evidence == "unstated" and are_ambiguous([time.date() for time in times], date_format)
    return columns
