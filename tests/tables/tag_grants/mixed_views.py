"""The reference tables and the views with joins or window functions of `make agree-grants`."""

import random
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.table_sql.random_queries import FIRST_TIME, HOUR, HOURS

DAY = "date_bin(1d, m.time)"
SITE, UNIT, BOTH = frozenset(["site"]), frozenset(["unit"]), frozenset(["site", "unit"])
SAME_DEVICE = "o.site = m.site AND o.unit = m.unit"
SINCE = "m.time >= o.since"
SITES, UNITS = ("north", "south", "", "*"), ("u1", "u2", "it's")


class Relation(NamedTuple):
    """A table or view. Rows with some values of the `own_tags` depend on no source row with other values."""

    kind: str
    definition: str
    own_tags: frozenset[str]


def _view(
    value: str, own_tags: frozenset[str], joins: str = "", keys: str = "m.site, m.unit", source: str = "m"
) -> Relation:
    query = f"SELECT {DAY} AS time, {keys}, {value} AS v FROM {source} m {joins} GROUP BY 1, 2, 3"
    return Relation("MATERIALIZED VIEW", f"AS {query}", own_tags)


def _neighbors(*tags: str) -> Relation:
    return _view(
        f"sum(count(*)) OVER (PARTITION BY {', '.join((DAY, *(f'm.{tag}' for tag in tags)))})", frozenset(tags)
    )


RELATIONS = {
    "terms": Relation("REFERENCE TABLE", "(since TIME, site TAG, unit TAG, price DOUBLE)", BOTH),
    "sites": Relation("REFERENCE TABLE", "(site TAG, owner STRING, price DOUBLE)", SITE),
    "units": Relation("REFERENCE TABLE", "(unit TAG, price DOUBLE)", UNIT),
    "ofsite": _neighbors("site"),
    "ofunit": _neighbors("unit"),
    "offleet": _neighbors(),
    "revenue": _view("sum(d * price)", BOTH, f"ASOF LEFT JOIN terms o ON {SAME_DEVICE} AND {SINCE}"),
    "rent": _view("max(price) * count(*)", SITE, "LEFT JOIN sites o ON o.site = m.site"),
    "rivals": _view("sum(price)", frozenset(), "JOIN units o ON o.unit <> m.unit"),
    "owned": _view("count(*)", frozenset(), "JOIN sites o ON o.site = m.site", keys="o.owner AS site, m.unit"),
    "daily": _view("count(*)", BOTH, source="n"),
    "windowed": _view("count(*) + max(o.v)", BOTH, f"JOIN daily o ON {SAME_DEVICE} AND o.time = {DAY}"),
    "compared": _view("count(*) + max(o.v)", UNIT, f"JOIN ofunit o ON {SAME_DEVICE} AND o.time = {DAY}"),
    "second": _view("max(v)", SITE, source="ofsite"),
    "busy": Relation("ALERT", "ON second WHEN v > 1", SITE),
    "saved": Relation("VIEW", "AS SELECT time, site, unit, v FROM compared", UNIT),
}


def random_facts(rng: random.Random) -> dict[str, list[tuple]]:
    """Return the rows of the reference tables, each after the site and the unit that it has."""
    times = [FIRST_TIME + rng.randrange(HOURS) * HOUR for _ in range(2)]
    return {
        "terms": [
            (site, unit, (time, site, unit, rng.randint(1, 9)))
            for site in SITES
            for unit in UNITS
            for time in {0, *times}
        ],
        "sites": [(site, None, (site, rng.choice(SITES), rng.randint(1, 9))) for site in SITES],
        "units": [(None, unit, (unit, rng.randint(1, 9))) for unit in UNITS],
    }


def harmless(conditions: Sequence[str], name: str) -> list[str]:
    """Return those of a user's conditions whose rows in a relation depend only on rows that the user may read."""
    return [text for text in conditions if BOTH.intersection(re.findall(r"\w+", text)) <= RELATIONS[name].own_tags]


def definitions(conditions: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the statement of each relation that some conditions cover."""
    for name, (kind, definition, _) in RELATIONS.items():
        if harmless(conditions, name):
            yield name, f"CREATE {kind} {name} {definition}"


def refreshes(conditions: Sequence[str]) -> Iterator[str]:
    for name, _ in definitions(conditions):
        if (kind := RELATIONS[name].kind) in ("MATERIALIZED VIEW", "ALERT"):
            yield f"REFRESH {kind} {name}"
