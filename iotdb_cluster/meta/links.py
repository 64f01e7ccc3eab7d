"""The links of an edge, and the meta commands that change them. See docs/design/links.md."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from iotdb_cluster.common.link_addresses import without_password
from iotdb_cluster.common.link_records import DEFAULT_SITE_TAG, Link, LinkedTable
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_ranges import coarsen, unite
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.named_records import NamedRecords
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.table_copies import with_copy, with_merge, with_revival, without_kept_rows
from iotdb_cluster.meta.undo_records import TableMerge
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error, unknown_database

LINKS_MAX = 16
DROPPED_TABLES_MAX = 16  # per link, for SHOW LINKS
GAPS_MAX = 64  # per link and table; beyond that, the closest ones are merged


def is_linked(table: Table, link: Link) -> bool:
    """Return whether a link sends a table or view. A selected table stays linked when it is renamed.

    A view with a query stores no rows, and is never sent. Nor is a history: a center dates attributes by its own clock.
    """
    if table.database != link.database or table.query is not None or table.history_source is not None:
        return False
    return link.selected is None or table.name in link.selected or any(known.id == table.id for known in link.tables)


def linked_tables(catalog: TableCatalog, link: Link) -> list[Table]:
    """Return the tables and views that a link sends."""
    if catalog.database(link.database) is None:
        return []
    return [table for table in catalog.tables(link.database) if is_linked(table, link)]


class Links(NamedRecords[Link]):
    """The links by name."""

    noun = "link"

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        """Load the values of `dump`. Raises ValueError if they are malformed."""
        super().__init__(msgspec.convert(list(dumped), list[Link]))

    def by_id(self, link_id: int) -> Link | None:
        return next((link for link in self._by_name.values() if link.id == link_id), None)

    def sends(self, catalog: TableCatalog, table: Table) -> bool:
        """Return whether any link sends a table."""
        return any(linked.id == table.id for link in self.all() for linked in linked_tables(catalog, link))

    def site_tags(self, catalog: TableCatalog, database: str, name: str) -> tuple[str, ...]:
        """Return the columns in which centers store the site's name for a table that is linked, or would be if new."""
        table = catalog.get(database, name)
        return tuple(
            link.site_tag or DEFAULT_SITE_TAG
            for link in self.all()
            if link.database == database
            and (link.selected is None or name in link.selected or table in linked_tables(catalog, link))
        )

    def for_backup(self) -> Links:
        """Return the links as a restore installs them: paused, and without passwords or identities."""
        copy = Links()
        for link in self.all():
            copy._store(_for_backup(link))
        return copy

    def break_histories(self) -> None:
        """Make every link connect as a new edge, because this cluster may have lost rows that it had sent."""
        for link in self.all():
            self._store(_without_identity(link))

    def record_restored_tables(self, catalog: TableCatalog) -> None:
        """Count all present tables as older than the links, because some have the rows of a backup."""
        for link in self.all():
            self._store(replace(link, last_older_table=catalog.last_id))

    def record_revival(self, table_id: int) -> None:
        """Make the links compare a table again, because they may have sent other rows while it or a column was gone."""
        for link in self.all():
            if any(record.id == table_id for record in link.tables):
                self._store(with_revival(link, table_id))

    def record_merge(self, merge: TableMerge) -> None:
        """Let the links end the breaks of an interim table or column, all of whose rows an undo has moved."""
        for link in self.all():
            for record in link.tables:
                if record.id == merge.table_id:
                    self._store(with_merge(link, merge, record.breaks))

    def names_to_restore(self, backup: Links, tables: Iterable[Table]) -> Iterator[tuple[int, LinkedTable]]:
        """Yield a link's id and record for each of a backup's `tables` that it sent under other names.

        The records are the backup's, because this cluster may use the same ids for other tables or columns.
        """
        by_id = {table.id: table for table in tables}
        saved_links = {_creation(link): link for link in backup.all()}
        for link in self.all():
            if (saved := saved_links.get(_creation(link))) is not None:
                yield from ((link.id, record) for record in _renamed_records(link, saved, by_id))

    def restore_names(
        self, catalog: TableCatalog, records: Iterable[tuple[int, LinkedTable]], new_ids: Mapping[int, int]
    ) -> None:
        """Give the records of `names_to_restore` to the tables that have just been published."""
        for link_id, record in records:
            if (link := self.by_id(link_id)) is not None:
                self._store(_with_restored_table(link, replace(record, id=new_ids[record.id]), catalog))

    def apply(self, index: int, command: commands.LinkCommand, catalog: TableCatalog) -> bool | None:
        """Apply a command to a link. For `ConfirmConnection`, return whether the sender may use the connection."""
        match command:
            case commands.CreateLink():
                self._create(index, command, catalog)
            case commands.DropLink(name, if_exists):
                self._drop(name, if_exists)
            case commands.AlterLink(name, url, secret, options):
                link = self.named(name)
                password = link.password if secret is None else secret
                self._check_login(replace(link, url=url or link.url))
                self._store(replace(link, url=url or link.url, password=password, options=options or link.options))
            case commands.PauseLink(name, reason):
                # A link that was restored from a backup has no password, and could not log in.
                if reason is None and self.named(name).password is None:
                    advice = f"run ALTER LINK {sql_name(name)} PASSWORD '...' first"
                    raise semantic_error(f"the link '{name}' has no password: {advice}")
                self._store(replace(self.named(name), pause=reason))
            case commands.AcceptLinkGaps(name):
                self._store(replace(without_kept_rows(self.named(name)), gaps=()))
            case commands.ConfirmConnection(link_id, connection, site_tag):
                # Confirming clears the offer, so only one of two leaders that sent the same token can use it.
                current = self.by_id(link_id)
                if current is None or current.offered != connection.token:
                    return False
                self._store(replace(current, accepted=connection, offered="", site_tag=site_tag))
                return True
            case _:
                # A sender's command may arrive after DROP LINK. It names the link by id, so it cannot affect a new link
                # of the same name.
                if (current := self.by_id(command.link)) is not None:
                    self._store(_with_progress(current, command, catalog))
        return None

    def _create(self, index: int, command: commands.CreateLink, catalog: TableCatalog) -> None:
        link = command.link
        if link.name in self._by_name:
            if command.if_not_exists:
                return
            raise semantic_error(f"the link '{link.name}' already exists: choose another name, or use ALTER LINK")
        if len(self) >= LINKS_MAX:
            raise semantic_error(f"the limit of {LINKS_MAX} links is reached: drop one, or link a whole database")
        if catalog.database(link.database) is None:
            raise unknown_database(link.database)
        self._check_login(link)
        self._store(replace(link, id=index))

    def _check_login(self, link: Link) -> None:
        for other in self.all():
            if other.name != link.name and (other.url, other.user) == (link.url, link.user):
                text = f"the link '{other.name}' already sends as {link.user} to this center"
                raise semantic_error(f"{text}: create another site and user there for each link")


def _without_identity(link: Link) -> Link:
    return replace(link, identity="", accepted=None, offered="", last_older_table=0)


def _for_backup(link: Link) -> Link:
    if link.password is None:  # it has been restored before, and its reason may tell of a proxy's login
        pause = link.pause
    else:
        alter = f"ALTER LINK {sql_name(link.name)}"
        login = " SET (proxy='...')" if "@" in (link.options.proxy or "") else ""
        pause = (
            "it was restored from a backup, which has no passwords: if this cluster replaces the original, "
            f"run {alter}{login} PASSWORD '...' and {alter} RESUME, and otherwise drop it"
        )
    options = replace(link.options, proxy=link.options.proxy and without_password(link.options.proxy))
    unset = dict.fromkeys(("revivals", "merged_columns", "merged_tables"), msgspec.UNSET)
    copies = tuple(replace(copy, **unset) for copy in link.copies or ()) or msgspec.UNSET
    tables = tuple(replace(table, replacements=msgspec.UNSET) for table in link.tables)
    return replace(_without_identity(link), password=None, options=options, pause=pause, tables=tables, copies=copies)


def _creation(link: Link) -> tuple[str, str, str, int]:
    """Return what identifies a link in a backup. Its id does not, since a full restore changes that."""
    return link.name, link.database, link.user, link.created_ms


def _renamed_records(link: Link, saved: Link, tables: Mapping[int, Table]) -> Iterator[LinkedTable]:
    """Yield the names under which `saved`, a backup of `link`, sent those tables that have a rename."""
    sent_names = {record.id: record.name for record in link.tables}
    later_names = set(sent_names.values()) - {record.name for record in saved.tables}
    for record in saved.tables:
        if (table := tables.get(record.id)) is None:
            continue
        # A table that has lost its first name to another one since the backup does not return to it.
        is_displaced = table.name in later_names and sent_names.get(record.id) != record.name
        name = table.name if is_displaced else record.name
        present = {column.id: column.name for column in table.columns}
        columns = tuple(column for column in record.columns if column[0] in present)
        if record.name != table.name or any(present[column_id] != sent for column_id, sent in columns):
            yield LinkedTable(record.id, name, columns, center_version=record.center_version)


def _with_restored_table(link: Link, record: LinkedTable, catalog: TableCatalog) -> Link:
    """Record a restored table, unless it would then share the center's table with another one."""
    present = {table.id: table.name for table in catalog.tables(link.database)}
    if any(other.name == record.name and other.id in present for other in link.tables):
        if record.name != present[record.id]:
            return link
        record = replace(record, center_version="")  # like a new table, it has yet to displace the other one
    return _with_table(link, record, catalog)


def _with_progress(
    link: Link,
    command: commands.OfferConnection
    | commands.RetireIdentity
    | commands.RecordLinkedTable
    | commands.RecordLinkProgress
    | commands.MarkLinkIncomplete
    | commands.RecordLinkGap
    | commands.CopyCommand,
    catalog: TableCatalog,
) -> Link:
    """Return a link as a command of its sender changes it."""
    match command:
        case commands.OfferConnection(token=token):
            if not link.identity:
                link = replace(link, identity=token, last_older_table=catalog.last_id)
            return replace(link, offered=link.offered or token)
        case commands.RetireIdentity(token=token, reason=reason):
            return replace(_without_identity(link), pause=reason) if link.offered == token else link
        case commands.RecordLinkedTable(table=table):
            return _with_table(link, table, catalog)
        case commands.RecordLinkProgress(complete_until_ms=complete_until_ms, verified_ms=verified_ms):
            if complete_until_ms:
                link = replace(link, complete_until_ms=complete_until_ms, is_incomplete=msgspec.UNSET)
            return replace(link, verified_ms=verified_ms or link.verified_ms)
        case commands.MarkLinkIncomplete():
            return replace(link, is_incomplete=True)
        case commands.RecordLinkGap(table=table_id, ranges=ranges):
            gaps = dict(link.gaps)
            gaps[table_id] = coarsen(unite([gaps.get(table_id, ()), ranges]), GAPS_MAX)
            return replace(link, gaps=tuple(sorted(gaps.items())))
        case _:
            return with_copy(link, command, {item.id for item in linked_tables(catalog, link)} | catalog.revivable_ids)


def _with_table(link: Link, table: LinkedTable, catalog: TableCatalog) -> Link:
    """Record a table. It replaces a dropped one of the same name, and the oldest of too many dropped ones."""
    others = [other for other in link.tables if other.id != table.id]
    present = {item.id for item in catalog.tables(link.database)} if catalog.database(link.database) else set()
    present |= catalog.revivable_ids  # after an undo, these continue under the names that they have sent
    existing = [other for other in others if other.id in present]
    dropped = [other for other in others if other.id not in present and other.name != table.name]
    tables = sorted([*existing, *dropped[-DROPPED_TABLES_MAX:], table], key=lambda item: item.id)
    kept = present | {item.id for item in tables}  # a table can have gaps before it is first recorded
    return replace(link, tables=tuple(tables), gaps=tuple(gap for gap in link.gaps if gap[0] in kept))
