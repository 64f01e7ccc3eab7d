"""Copies the TTLs of the selected databases."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.migrate.inventory import AT_OR_BELOW
from iotdb_cluster.cli.migrate.servers import MigrationSession
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.target import MigrationTarget
from iotdb_cluster.cli.tsfile.paths import names_of
from iotdb_cluster.sql.names import display_path, node_named

NO_TTL = 0
_LONGEST = 2**62
Rule = tuple[tuple[str, ...], bool]  # a path, and whether the rule is for the devices below it instead of itself
Ttls = dict[Rule, int]  # milliseconds


def parse_ttl(cell: object) -> int:
    return NO_TTL if cell in (None, "INF", "null") or int(str(cell)) >= _LONGEST else int(str(cell))


def _list_ttls(server: MigrationSession) -> Ttls:
    """Return a server's TTL rules. Before 1.3.3, a TTL belongs to a database and applies to everything in it."""
    ttls = {}
    for row in server.rows("SHOW ALL TTL"):
        path, cell = list(row.values())[:2]
        names, ttl = names_of(path.removesuffix(".**")), parse_ttl(cell)
        if "device" in row:
            ttls[names, path.endswith(".**")] = ttl
        elif ttl != NO_TTL:
            ttls[names, True] = ttls[names, False] = ttl
    return ttls


def ttl_of(ttls: Ttls, names: tuple[str, ...]) -> int:
    """Return the TTL of a device: that of the most specific rule."""
    rules = [(names, False), *((names[:size], True) for size in range(len(names) - 1, 0, -1))]
    return next((ttls[rule] for rule in rules if rule in ttls), NO_TTL)


def source_ttls(source: MigrationSession, databases: Sequence[str], precision: str, state: MigrationStateFile) -> Ttls:
    """Return the source's TTL rules within the databases. A rule above a database becomes a rule of that database."""
    try:
        listed = _list_ttls(source)
    except RequestRefused as error:
        state.error(f"TTLs: they cannot be listed: {error}")
        return {}
    if precision != "ms" and not source.dialect.path_ttls and listed:
        state.error(
            f"TTLs: this release of IoTDB does not apply them correctly to times in {precision}; set them again"
        )
        return {}
    ttls = {}
    for database in map(names_of, databases):
        for rule, names in (((database, False), database), ((database, True), (*database, ""))):
            if (inherited := ttl_of(listed, names)) != NO_TTL:
                ttls[rule] = inherited
        ttls |= {rule: ttl for rule, ttl in listed.items() if rule[0][: len(database)] == database}
    return ttls


def copy_ttls(ttls: Ttls, reader: MigrationSession, target: MigrationTarget, state: MigrationStateFile) -> None:
    """Set the TTL rules on the target, most specific first, except any that would expire series only it has."""
    existing = _list_ttls(reader)
    foreign = (
        f"SELECT 1 FROM existing e WHERE {AT_OR_BELOW} AND NOT EXISTS "
        "(SELECT 1 FROM series s WHERE (s.device, s.name) = (e.device, e.name)) LIMIT 1"
    )
    for (names, is_below), ttl in sorted(ttls.items(), key=lambda item: (-len(item[0][0]), item[0][1])):
        path, suffix = ".".join(map(node_named, names)), ".**" * is_below
        if existing.get((names, is_below)) == ttl:
            continue
        if (names, is_below) in existing:
            reason: str | None = "the target has a different TTL"
        elif ttl != NO_TTL and state.count(foreign, path):
            reason = "it would also expire series that only the target has"
        else:
            reason = target.execute(f"SET TTL TO {reader.quote_path(path)}{suffix} {ttl or 'INF'}")
        if reason:
            state.error(f"TTL {ttl or 'INF'} of {display_path(path)}{suffix}: {reason}")
