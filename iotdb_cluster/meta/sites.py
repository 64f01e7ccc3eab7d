"""The sites of a center, and the meta commands that change them. See docs/design/links.md."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import REVERSIBLE_BREAKS_MAX, ColumnBindings, Connection, Site, SiteTable
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.levels import Features
from iotdb_cluster.meta.named_records import NamedRecords
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.tables.changes import CreateDatabase
from iotdb_cluster.tables.errors import semantic_error

SITES_MAX = 1_000
SITE_TABLES_MAX = 1_000
FORMER_IDENTITIES_MAX = 8
_TOO_MANY_TABLES = f"a site can send at most {SITE_TABLES_MAX} tables: link fewer of them"


class Sites(NamedRecords[Site]):
    """The sites by name."""

    noun = "site"

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        """Load the values of `dump`. Raises ValueError if they are malformed."""
        super().__init__(msgspec.convert(list(dumped), list[Site]))

    def of_user(self, user: str) -> Site | None:
        return next((site for site in self._by_name.values() if site.user == user), None)

    def receives(self, database: str, table: str) -> bool:
        """Return whether any site sends rows to this table."""
        return any(site.database == database and site.table(table) for site in self._by_name.values())

    def disown(self, user: str) -> None:
        """Keep a later account of the same name from sending as the site of a dropped one."""
        if (site := self.of_user(user)) is not None:
            self._store(replace(site, user=None))

    def adopt(self, name: str, user: str) -> None:
        """Reverse `disown` for the site of this name, if it still exists."""
        if (site := self.get(name)) is not None and site.user is None:
            self._store(replace(site, user=user))

    def break_histories(self) -> None:
        """Make every site compare all of its rows, because this cluster may have lost some."""
        for site in self.all():
            self._store(replace(site, connection=None, history=""))

    def for_backup(self) -> Sites:
        """Return the sites as a restore installs them."""
        copy = Sites()
        for site in self.all():
            copy._store(replace(site, tables=tuple(replace(table, earlier=msgspec.UNSET) for table in site.tables)))
        copy.break_histories()
        return copy

    def forget_dropped_tables(self, catalog: TableCatalog) -> None:
        """Remove the records of tables that no longer exist. If one returns with rows, that is a break."""
        for site in self.all():
            tables = tuple(table for table in site.tables if catalog.get(site.database, table.name) is not None)
            bindings = {name: item for name, item in (site.bindings or {}).items() if catalog.get(site.database, name)}
            self._store(replace(site, tables=tables, bindings=bindings or msgspec.UNSET))

    def count_rename(self, catalog: TableCatalog, database: str, name: str) -> None:
        """Make the sites of a table compare all of its rows, because one of its columns has been renamed."""
        if (table := catalog.get(database, name)) is None:
            return
        for site in self.all():
            if site.database == database and (site.bindings_of(name) or site.table(name)):
                bindings = site.bindings_of(name) or ColumnBindings(table.id)
                self._store_bindings(site, name, replace(bindings, renames=bindings.renames + 1))

    def apply(
        self, command: commands.SiteCommand, auth: AuthState, catalog: TableCatalog, features: Features
    ) -> int | None:
        """Apply a command to a site. Return whether an edge's request is accepted, or how many deletes were decided."""
        match command:
            case commands.CreateSite():
                self._create(command, auth, catalog)
            case commands.DropSite(name, if_exists):
                self._drop(name, if_exists)
            case commands.DecideDeletes():
                return self._decide(command)
            case commands.AcceptNewEdge(name):
                retired = _former_identities(self.named(name), "")
                self._store(replace(self.named(name), identity="", former_identities=retired))
            case commands.AcceptConnection(name, identity, previous):
                is_held = features.confirmed_edges and self.named(name).awaits_approval(identity, previous)
                return not is_held and self._accept(command)
            case _:
                # The remaining commands come from an edge's requests. The token is checked here, in log order, because
                # another connection may have been accepted since the request arrived.
                site = self.get(command.site)
                if site is None or site.connection is None or site.connection.token != command.token:
                    return False

                if isinstance(command, commands.ChargeDeletes):
                    return self._charge(site, command)
                if isinstance(command, commands.BindSiteColumns):
                    return self._bind(site, command, catalog)
                if isinstance(command, commands.RecordSiteSource):
                    self._record_source(site, command, features)
                elif isinstance(command, commands.EndSiteBreaks):
                    if (table := site.table(command.table)) is not None and table.source == command.origin:
                        self._store_table(site, without_breaks(table, command.merged_origins))
                elif isinstance(command, commands.RecordTableVersions):
                    self._store(replace(site, versions=command.versions))
                else:
                    self._store(replace(site, contact_ms=command.contact_ms, report=command.report))
                return True
        return None

    def _store_table(self, site: Site, table: SiteTable) -> None:
        tables = {**{other.name: other for other in site.tables}, table.name: table}
        self._store(replace(site, tables=tuple(tables[name] for name in sorted(tables))))

    def _store_bindings(self, site: Site, table: str, bindings: ColumnBindings) -> None:
        self._store(replace(site, bindings=dict(sorted({**(site.bindings or {}), table: bindings}.items()))))

    def _bind(self, site: Site, command: commands.BindSiteColumns, catalog: TableCatalog) -> bool:
        table = catalog.get(site.database, command.table)
        earlier = site.bindings_of(command.table)
        bindings = command.bindings
        if table is None or table.id != bindings.table_id or (earlier and earlier.renames != bindings.renames):
            return False
        if earlier is None and site.table(command.table) is None and len(site.bindings or ()) >= SITE_TABLES_MAX:
            raise semantic_error(_TOO_MANY_TABLES)
        self._store_bindings(site, command.table, bindings)
        return True

    def _create(self, command: commands.CreateSite, auth: AuthState, catalog: TableCatalog) -> None:
        site = command.site
        if site.name in self._by_name:
            if command.if_not_exists:
                return
            raise semantic_error(f"the site '{site.name}' already exists: choose another name, or drop it")
        if len(self) >= SITES_MAX:
            raise semantic_error(f"the limit of {SITES_MAX} sites is reached: drop some, or use another center")
        if site.user is None or auth.password_of(site.user) is None:
            raise semantic_error(f"the user {site.user} does not exist: run CREATE USER first")
        if site.user == auth.administrator:
            raise semantic_error("a site cannot use the administrator's account: create a user for it")
        if (other := self.of_user(site.user)) is not None:
            raise semantic_error(f"the user {site.user} belongs to the site '{other.name}': create one for each site")
        for other in self.all():  # with different tags, one site could write rows that have the other's name
            if other.database == site.database and other.tag != site.tag:
                text = f"the sites of the database '{site.database}' have the tag '{other.tag}'"
                raise semantic_error(f"{text}: use the same tag, or another database")
        catalog.apply(CreateDatabase(site.database, if_not_exists=True))
        self._store(site)

    def _accept(self, command: commands.AcceptConnection) -> bool:
        site = self.named(command.site)
        current = site.connection
        previous = command.previous
        if current is not None and current.token == command.token:
            return True  # the first response was lost
        lacks_rows = current is None or (previous is not None and previous.number > current.number)
        if not (site.is_new_edge(command.identity, previous) or lacks_rows or previous == current):
            return False
        number = 1 + max(connection.number for connection in (Connection(0, ""), current, previous) if connection)
        self._store(
            replace(
                site,
                identity=command.identity,
                former_identities=_former_identities(site, command.identity),
                connection=Connection(number, command.token),
                history=command.token if lacks_rows else site.history,
            )
        )
        return True

    def _record_source(self, site: Site, command: commands.RecordSiteSource, features: Features) -> None:
        table = site.table(command.table)
        if table is None:
            if len(site.tables) >= SITE_TABLES_MAX:
                raise semantic_error(_TOO_MANY_TABLES)
            horizon = command.now if command.has_rows else INT64_MIN
            self._store_table(site, SiteTable(command.table, command.origin, horizon))
        elif table.source != command.origin:
            earlier = (*(table.earlier or ()), (table.source, table.horizon))[-REVERSIBLE_BREAKS_MAX:]
            broken = replace(_with_break(table, command.now), source=command.origin)
            self._store_table(site, replace(broken, earlier=earlier) if features.exact_undo else broken)

    def _charge(self, site: Site, command: commands.ChargeDeletes) -> bool:
        table = site.table(command.table)
        if table is None or table.horizon != command.horizon:  # the rows were counted before a break
            return False
        if command.day > table.day:
            table = replace(table, day=command.day, removed=0)
        needed = max(command.rows, command.announced)
        # Deletes that are held wait for a decision, also on the next day.
        allowed = 0 if table.held and needed >= table.held else max(0, site.deletes_per_day - table.removed)
        is_unproven = isinstance(command, commands.ChargeUnprovenDeletes)
        table = replace(table, is_unproven=is_unproven or msgspec.UNSET)
        if needed > table.approved + (0 if is_unproven else allowed):
            self._store_table(site, replace(table, held=needed, held_until=max(table.held_until, command.newest)))
            return False
        approved = min(table.approved, command.rows)
        removed = table.removed + command.rows - approved
        self._store_table(
            site, replace(table, removed=removed, approved=table.approved - approved, held=0, held_until=INT64_MIN)
        )
        return True

    def _decide(self, command: commands.DecideDeletes) -> int:
        held = [table for table in self.named(command.name).tables if table.held]
        if not held:
            raise semantic_error(f"the site '{command.name}' has no held deletes: see SHOW SITES")
        for table in held:
            accepted = replace(table, approved=table.held, held=0, held_until=INT64_MIN)
            self._store_table(self.named(command.name), accepted if command.accept else _with_break(table, command.now))
        return sum(table.held for table in held)


def _former_identities(site: Site, current: str) -> tuple[str, ...]:
    known = (site.identity, *site.former_identities)
    return tuple(identity for identity in known if identity not in ("", current))[:FORMER_IDENTITIES_MAX]


def _with_break(table: SiteTable, now: int) -> SiteTable:
    """Return the record with a horizon that protects all present rows, including those whose deletion is held."""
    horizon = max(table.horizon, now, min(table.held_until + 1, INT64_MAX))
    return replace(table, horizon=horizon, approved=0, held=0, held_until=INT64_MIN, earlier=msgspec.UNSET)


def without_breaks(table: SiteTable, merged_origins: Collection[str]) -> SiteTable:
    """Return a record without its latest breaks, as far as the present source has the rows of those before them."""
    earlier, horizon = list(table.earlier or ()), table.horizon
    while earlier and (earlier[-1][0] in merged_origins or (merged_origins and earlier[-1][0] == table.source)):
        _, horizon = earlier.pop()
    return replace(table, horizon=horizon, earlier=tuple(earlier) or msgspec.UNSET)
