"""The options that several backup commands share, and the parsing of their durations and times."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any

import click

from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS

_UNITS_MS = {"d": DAY_MS, "h": HOUR_MS, "m": 60_000, "s": 1_000}
_DURATION = re.compile(r"([0-9]{1,9})([dhms])")


def _not_empty(_context: click.Context, _option: click.Parameter, value: str | None) -> str | None:
    """Reject an empty value, such as an unset shell variable, which would otherwise select everything."""
    if value == "":
        raise click.BadParameter("must not be empty")
    return value


def _duration_ms(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    if text == "0":
        return 0
    if (match := _DURATION.fullmatch(text)) is None:
        raise click.BadParameter("expected a whole number of seconds, minutes, hours or days: 30s, 15m, 48h or 7d")
    return int(match[1]) * _UNITS_MS[match[2]]


def format_duration(duration_ms: int) -> str:
    """Format a duration as an option takes it, in the largest unit that divides it."""
    unit = next((unit for unit, length_ms in _UNITS_MS.items() if duration_ms % length_ms == 0), "ms")
    return f"{duration_ms // _UNITS_MS.get(unit, 1)}{unit}"


def _time_ms(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Parse a time, which must name its zone: text logs show local times, but snapshots are listed in UTC."""
    if text is None:
        return None
    try:
        time = datetime.fromisoformat(re.sub(r" *(UTC|Z)$", "Z", text.strip()))
    except ValueError:
        raise click.BadParameter("expected a time such as '2026-03-01 09:30+01:00' or 2026-03-01T08:30:00Z") from None
    if time.tzinfo is None:
        raise click.BadParameter("give a time of day with its zone: add Z for UTC, or an offset such as +01:00")
    if (time_ms := round(time.timestamp() * 1000)) <= 0:
        raise click.BadParameter("it must be later than 1970")
    return time_ms


text_option = partial(click.option, callback=_not_empty)
duration_option = partial(click.option, callback=_duration_ms, metavar="DURATION")
time_option = partial(click.option, callback=_time_ms, metavar="TIME")
repository_option = partial(
    text_option,
    "--repository",
    metavar="LOCATION",
    help="An absolute path on the connected node, or s3://bucket/prefix.",
)
_COUNT_HELP = {
    "--keep-last": "Keep the N newest snapshots.",
    "--keep-daily": "Keep the newest snapshot of each of the last N days that have one.",
    "--keep-weekly": "The same for weeks.",
    "--keep-monthly": "The same for months.",
    "--keep-yearly": "The same for years.",
}
_WITHIN_HELP = "Keep all snapshots of this time before the newest. A new schedule with daily or longer rules has 48h."


def retention_options[CommandT: Callable[..., Any]](count_min: int) -> Callable[[CommandT], CommandT]:
    """Return a decorator that adds the options that say which snapshots stay."""

    def add_options(command: CommandT) -> CommandT:
        for name, text in reversed(_COUNT_HELP.items()):
            command = click.option(name, type=click.IntRange(min=count_min), metavar="N", help=text)(command)
        return duration_option("--keep-within", "keep_within_ms", help=_WITHIN_HELP)(command)

    return add_options


new_repository_option = click.option(
    "--new-repository", is_flag=True, help="Create the repository again if the earlier one at that location is lost."
)


def given(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that the operator has given, as the fields of a request."""
    return {name: value for name, value in options.items() if value or type(value) is int}
