"""The databases, tables and views of the table model. An operation that raises has changed nothing."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import structs

from iotdb_cluster.common.limits import (
    TABLE_COLUMNS_MAX,
    TABLE_NAME_CHARS_MAX,
    TABLES_MAX,
)
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import alerts, derived_tables, histories, private_tags, reference_tables, saved_queries
from iotdb_cluster.meta.column_types import with_column_type, with_wider_fields
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.meta.table_columns import (
    check_comment,
    check_name,
    exceeds_quota,
    with_changed_column,
    with_columns,
    with_line_columns,
    with_line_source,
    with_query_fields,
    with_replaced_comments,
    with_source_tags,
)
from iotdb_cluster.meta.table_encoding import FIELDS_OF_LEVEL_11, without_unset_fields
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import (
    DEFAULT_POLICY,
    INFORMATION_SCHEMA,
    INTERNAL_SUFFIX,
    KEPT_DATABASE,
    TIME_COLUMN,
    Category,
    Database,
    EarlierLabel,
    LineSource,
    Table,
    TableColumn,
    TableKind,
    ViewSource,
)
from iotdb_cluster.tables.errors import (
    TableStatus,
    semantic_error,
    table_error,
    unknown_database,
    unknown_table,
)
from iotdb_cluster.tables.spellings import stored_name

DATABASE_NAME_CHARS_MAX = 64
_DATABASE_NAME = re.compile(rf"[\w\-]{{1,{DATABASE_NAME_CHARS_MAX}}}")
_LINE_DATABASE_NAME = re.compile(rf"(?!(?:\.\.?|\*)\Z)[^/\\\x00-\x1f\x7f-\x9f]{{1,{TABLE_NAME_CHARS_MAX}}}")
DATABASE_SPELLINGS_MAX = 32
EARLIER_LABELS_MAX = 256  # per table; the oldest is forgotten
MATERIALIZED_VIEWS_MAX = 200


class TableCatalog:
    """The definitions of tables, views and their databases. `meta.table_storage` keeps their storage consistent."""

    def __init__(self) -> None:
        self._databases: dict[str, Database] = {}
        # By database and name. That of the kept messages has no definition, so it cannot be listed, linked or dropped.
        self._tables: dict[str, dict[str, Table]] = {KEPT_DATABASE: {}}
        # By database and spelling; see `_store` and `_remove`. The values are immutable, as query threads read them.
        self._by_spelling: dict[tuple[str, str], tuple[Table, ...]] = {}
        self._histories: dict[int, Table] = {}  # by the id of their source
        self._last_id = 0
        self.revivable_ids: set[int] = set()  # of the dropped tables that an undo may bring back; not in `dump`

    def __bool__(self) -> bool:
        return bool(self._databases or self._last_id or self._tables[KEPT_DATABASE])

    # --- reading ------------------------------------------------------------------------------------------------------

    def databases(self) -> list[Database]:
        return [database for _, database in sorted(self._databases.items())]

    def database(self, name: str) -> Database | None:
        return self._databases.get(name)

    def tables(self, database: str) -> list[Table]:
        """Return the tables and views of a database, by name. Internal tables are left out."""
        return [table for _, table in sorted(self._tables.get(database, {}).items()) if not table.is_internal]

    def all_tables(self) -> Iterator[Table]:
        for _, tables in sorted(self._tables.items()):
            yield from [table for _, table in sorted(tables.items())]

    def get(self, database: str, name: str) -> Table | None:
        tables = self._tables.get(database)
        return None if tables is None else tables.get(name)

    def stored_name(self, database: str, written: str, is_visible: Callable[[Table], bool] | None = None) -> str:
        """Return the stored name for a table name that may have capitals. The table need not exist.

        With `is_visible`, only the spellings of the tables that it accepts count.
        """
        spelled = self._by_spelling.get((database, written), ())
        return stored_name(written, (table for table in spelled if is_visible is None or is_visible(table)))

    def by_id(self, database: str, table_id: int) -> Table | None:
        return next((table for table in self._tables.get(database, {}).values() if table.id == table_id), None)

    def current(self, table: Table) -> Table:
        """Return the newest version of a table, under any name. Raises CallerError if it was dropped."""
        current = self.get(table.database, table.name)
        if current is None or current.id != table.id:
            current = self.by_id(table.database, table.id)
        if current is None:
            text = f"table '{table.full_name}' was dropped during the statement"
            raise table_error(TableStatus.TABLE_NOT_EXIST, text)
        return current

    def stored_at(self, storage_path: str) -> list[Table]:
        """Return the table whose rows are in the hidden database with this path, or nothing."""
        return [table for table in self.all_tables() if table.storage_path == storage_path]

    def derived_tables(self) -> list[Table]:
        """Return the materialized views and the alerts of all databases, oldest first."""
        views = [table for tables in self._tables.values() for table in tables.values() if table.derivation is not None]
        return sorted(views, key=lambda view: view.id)

    def alerts(self) -> list[Table]:
        """Return the alerts of all databases, oldest first."""
        return [table for table in self.derived_tables() if table.alert]

    def saved_queries(self) -> list[Table]:
        """Return the saved queries of all databases."""
        return [table for tables in self._tables.values() for table in tables.values() if table.query is not None]

    def saved_queries_over(self, source: Table) -> list[Table]:
        """Return the saved queries that depend on a table, directly or through views of any kind."""
        readers: dict[int, list[Table]] = {}
        for view in self.all_tables():
            for source_id in view.source_ids:
                readers.setdefault(source_id, []).append(view)
        dependents: dict[int, Table] = {}
        pending = [source]
        while pending:
            added = [view for view in readers.get(pending.pop().id, ()) if view.id not in dependents]
            dependents.update((view.id, view) for view in added)
            pending += added
        return [view for view in dependents.values() if view.query is not None]

    def source_of(self, table: Table) -> Table | None:
        """Return the source of an alert or the first table of a materialized view, or None if there is none."""
        return (
            None
            if table.derivation is None
            else self.by_id(table.derivation.source_database, table.derivation.source_id)
        )

    def sources_of(self, view: Table) -> list[tuple[ViewSource, Table]]:
        """Return those sources of a materialized view or an alert that still exist, beginning with the first table."""
        links = () if view.derivation is None else view.derivation.sources
        found = ((link, self.by_id(link.database, link.table_id)) for link in links)
        return [(link, table) for link, table in found if table is not None]

    def has_all_sources(self, view: Table) -> bool:
        return view.derivation is not None and len(self.sources_of(view)) == len(view.derivation.sources)

    def tables_below(self, view: Table) -> list[Table]:
        """Return all that a materialized view or an alert is computed from, each table after its own sources."""
        found: dict[int, Table] = {}
        seen = set()

        def visit(reader: Table) -> None:
            for _, source in self.sources_of(reader):
                if source.id not in seen:
                    seen.add(source.id)
                    visit(source)
                    found[source.id] = source

        visit(view)
        return list(found.values())

    def internal_table_of(self, view: Table) -> Table | None:
        """Return the internal table with the last readings of a view's counters or an alert's events, if any."""
        return self.get(view.database, view.name + INTERNAL_SUFFIX)

    def history_of(self, table: Table) -> Table | None:
        """Return the table with the earlier values of a table's attributes, if it has one."""
        return self._histories.get(table.id)

    def ttl_for(self, table: Table, ttl_ms: int | None) -> int | None:
        """Return the TTL that a table gets if it is set to `ttl_ms`, which may be `DEFAULT_TTL`."""
        return self._ttl(table.database, ttl_ms, table.is_reference or not table.is_base_table)

    # --- changing -----------------------------------------------------------------------------------------------------

    def apply(self, change: changes.AnyChange, *, keeps_backslashes: bool = False) -> tuple[list[Table], Table | None]:
        """Apply a change. Return the definitions that it removed or replaced, and the one that it stored.

        The caller drops and creates storage accordingly, so a stored table that replaces none is taken for a new one.
        """
        if change.database == INFORMATION_SCHEMA:
            raise semantic_error(f"the database '{INFORMATION_SCHEMA}' can only be queried")

        if isinstance(change, changes.CreateKeptTable):
            self._store(KEPT_TABLE)
            return [], None
        if isinstance(change, changes.CreateTable):
            return self._create_table(change, keeps_backslashes)
        if isinstance(change, changes.DefineDerivedTable):
            removed, stored = self._define_derived_table(change)
            self._narrow_private_tags()
            return removed, stored and self.current(stored)
        if isinstance(change, changes.DefineInternalTable):
            return self._define_internal_table(change)
        if isinstance(change, changes.DefineHistory):
            return self._define_history(change)
        if isinstance(change, changes.DefineView):
            return self._define_view(change)

        # A view may have been renamed or dropped since these were proposed, so they find it by id. They return no
        # definition, because its storage is not affected.
        if isinstance(change, changes.SetViewTypes):
            if (view := self.by_id(change.database, change.table_id)) is not None:
                self._store(saved_queries.with_result_types(view, change))
            return [], None
        if isinstance(change, changes.AddAlertTags):
            if (view := self.by_id(change.database, change.table_id)) is not None and view.alert:
                self._store(with_source_tags(view, change.tags))
            return [], None
        if isinstance(change, changes.DerivedStateChange):
            if (view := self.by_id(change.database, change.table_id)) is not None and view.derivation is not None:
                self._store(structs.replace(view, derivation=derived_tables.record_state(view.derivation, change)))
            return [], None

        if isinstance(change, changes.DeclareLines):
            return self._declare_lines(change)
        if isinstance(change, changes.CreateLineDatabase):
            self._create_line_database(change)
            return [], None
        if isinstance(change, changes.TableChange):
            return self._change_table(change)
        return self._change_database(change), None

    def _change_database(
        self, change: changes.CreateDatabase | changes.AlterDatabase | changes.DropDatabase
    ) -> list[Table]:
        name, exists = change.database, change.database in self._databases
        if isinstance(change, changes.CreateDatabase):
            if exists and not change.if_not_exists:
                raise table_error(TableStatus.DATABASE_ALREADY_EXISTS, f"database '{name}' already exists")
            if not exists:
                self._check_new_database(name)
                self._databases[name], self._tables[name] = Database(name, change.ttl_ms), {}
        elif not exists:
            if not change.if_exists:
                raise unknown_database(name)
        elif isinstance(change, changes.AlterDatabase):
            self._databases[name] = structs.replace(self._databases[name], ttl_ms=self._ttl(name, change.ttl_ms, False))
        else:
            del self._databases[name]
            dropped = [table for _, table in sorted(self._tables.pop(name).items())]
            for table in dropped:
                self._unindex(table)
                self._histories.pop(table.id, None)
            return dropped
        return []

    def _check_new_database(self, name: str) -> None:
        if not _DATABASE_NAME.fullmatch(name):
            raise table_error(
                TableStatus.ILLEGAL_NAME,
                f"'{name[:100]}' is not a valid database name: use up to {DATABASE_NAME_CHARS_MAX} letters, digits, "
                "underscores and hyphens",
            )
        self._check_database_count()

    def _check_database_count(self) -> None:
        if len(self._databases) >= TABLES_MAX:
            raise semantic_error(f"the limit of {TABLES_MAX} databases is reached: drop some")

    def _sources(self, database: str) -> Iterator[LineSource]:
        return (table.line_source for table in self._tables[database].values() if table.line_source is not None)

    def _create_line_database(self, change: changes.CreateLineDatabase) -> None:
        name, policy = change.database, change.policy
        if name not in self._databases:
            check_line_database_name(name)
            self._check_database_count()
            self._databases[name], self._tables[name] = Database(name, policy.ttl_ms if policy else None), {}
        database = self._databases[name]
        if policy is None or any(other.database == policy.database for other in database.policies):
            return
        if len(database.policies) >= DATABASE_SPELLINGS_MAX:
            raise semantic_error(f"'{name}' already has {DATABASE_SPELLINGS_MAX} spellings: use one of them")
        if (policy.database, DEFAULT_POLICY) in ((source.database, source.policy) for source in self._sources(name)):
            policy = structs.replace(policy, name=DEFAULT_POLICY)  # senders without a policy must keep their tables
        self._databases[name] = structs.replace(database, policies=(*database.policies, policy))

    def _declare_lines(self, change: changes.DeclareLines) -> tuple[list[Table], Table | None]:
        database, old = self.database(change.database), self.get(change.database, change.table)
        source = change.source
        if database is None or change.table_id != (0 if old is None else old.id):
            return [], None
        owner = None if old is None else old.line_source
        if owner != source and (owner is not None or source in self._sources(database.name)):
            return [], None
        if old is None:
            ttl_ms = database.ttl_of_policy(source.database, source.policy)
            _, new = self._create_table(changes.CreateTable(database.name, change.table, change.columns, ttl_ms), True)
        else:
            new = with_line_columns(old, change)
        if new is None:
            return [], None
        is_truncated = new.has_truncated_times or change.has_truncated_times
        is_shared = new.shares_claim or (change.shares_claim is True and new.spelling is None)
        spelling = None if is_shared else source.measurement
        new = structs.replace(new, line_source=source, spelling=spelling, has_truncated_times=is_truncated)
        new = structs.replace(new, imported_from=new.imported_from or change.imported_from)
        self._store(new)
        return [] if old is None else [old], new

    def _create_table(self, change: changes.CreateTable, keeps_backslashes: bool) -> tuple[list[Table], Table | None]:
        if change.database not in self._databases:
            raise unknown_database(change.database)
        old = self.get(change.database, change.table)
        if old is not None and change.if_not_exists:
            return [], None
        if old is not None and not (change.replace and old.view is not None):
            raise _table_exists_error(old)
        check_name(change.table, "table")
        check_comment(change.comment)
        self._check_table_count(int(old is None))
        columns = change.columns
        if len({column.name for column in columns}) < len(columns):
            raise semantic_error("the columns of a table must have different names")
        kind = TableKind.MEASURED
        if change.is_reference:
            reference_tables.check_no_ttl(change.table, change.ttl_ms)
            kind, columns = reference_tables.kind_and_columns(columns)
        elif all(column.category is not Category.TIME for column in columns):
            columns = (TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME), *columns)
        # The data of a view has the TTLs of the tree, so a view does not inherit its database's.
        ttl_ms = self._ttl(change.database, change.ttl_ms, change.view is not None or change.is_reference is True)
        empty = Table(change.database, change.table, (), self._last_id + 1, ttl_ms, change.comment, change.view)
        empty = structs.replace(empty, keeps_backslashes=keeps_backslashes, kind=kind)
        table = self._store(with_columns(empty, columns))
        self._last_id = table.id
        return [] if old is None else [old], table

    def _store(self, table: Table) -> Table:
        """Add a table, or replace the one of its name. A spelling that it keeps stays indexed throughout."""
        old = self.get(table.database, table.name)
        self._tables[table.database][table.name] = table
        if table.spelling is not None:
            key = table.database, table.spelling
            others = (other for other in self._by_spelling.get(key, ()) if other.name != table.name)
            self._by_spelling[key] = (*others, table)
        if old is not None and old.spelling != table.spelling:
            self._unindex(old)
        if table.history_source is not None:
            self._histories[table.history_source.table_id] = table
        elif (history := self.history_of(table)) is not None:
            self._store(histories.following(history, table))
        return table

    def _remove(self, database: str, name: str) -> Table | None:
        if (table := self._tables[database].pop(name, None)) is not None:
            self._unindex(table)
            if table.history_source is not None:
                del self._histories[table.history_source.table_id]
        return table

    def _unindex(self, table: Table) -> None:
        if table.spelling is None:
            return
        key = table.database, table.spelling
        if others := tuple(other for other in self._by_spelling[key] if other.name != table.name):
            self._by_spelling[key] = others
        else:
            del self._by_spelling[key]

    def _define_derived_table(self, change: changes.DefineDerivedTable) -> tuple[list[Table], Table | None]:
        old = self.get(change.database, change.table)
        if old is not None and change.replace and not change.if_not_exists:
            extended = with_query_fields(old, change.columns) if change.may_add_fields and old.derivation else old
            view = self._store(derived_tables.replace_query(extended, change, self.tables_below))
            inherits = old.derivation and derived_tables.inherits_readings(
                old.derivation, change.derivation, self.source_of(view)
            )
            if inherits or (internal := self._remove(old.database, old.name + INTERNAL_SUFFIX)) is None:
                return [old], view
            return [old, internal], view
        self._check_view_count(int(old is None))
        ttl_ms = self._ttl(change.database, change.ttl_ms, True)  # it is meant to outlive the database's raw data
        fields = change.database, change.table, change.columns, ttl_ms, change.comment
        _, new = self._create_table(changes.CreateTable(*fields, if_not_exists=change.if_not_exists), True)
        return [], None if new is None else self._store(structs.replace(new, derivation=change.derivation))

    def _narrow_private_tags(self) -> None:
        for view in private_tags.narrowed_views(self.all_tables()):
            self._store(view)

    def _define_internal_table(self, change: changes.DefineInternalTable) -> tuple[list[Table], Table | None]:
        if (view := self.by_id(change.database, change.table_id)) is None:
            return [], None
        old = self.internal_table_of(view)
        empty = Table(view.database, view.name + INTERNAL_SUFFIX, (), self._last_id + 1)
        new = derived_tables.with_internal_columns(old or empty, change.columns) if change.columns else None
        if new is not None:
            self._last_id = max(self._last_id, self._store(new).id)
        elif old is not None:
            self._remove(old.database, old.name)
        return [] if old is None else [old], new

    def _define_history(self, change: changes.DefineHistory) -> tuple[list[Table], Table | None]:
        if (source := self.by_id(change.database, change.table_id)) is None:
            return [], None
        if (old := self.history_of(source)) is not None:
            return [old], self._store(histories.following(old, source, change.attribute_ids))
        if (other := self.get(source.database, change.name)) is not None:
            raise _table_exists_error(other)
        self._check_table_count(1)
        empty = Table(source.database, change.name, (), self.take_id(), kind=TableKind.DATED)
        return [], self._store(histories.following(empty, source, change.attribute_ids))

    def detach_history(self, source: Table) -> None:
        """Make the history of a table, if it has one, an ordinary reference table."""
        if (history := self._histories.pop(source.id, None)) is not None:
            self._store(structs.replace(history, history_source=None))

    def _define_view(self, change: changes.DefineView) -> tuple[list[Table], Table | None]:
        if change.database not in self._databases:
            raise unknown_database(change.database)
        old = self.get(change.database, change.table)
        if old is not None and change.if_not_exists:
            return [], None
        if old is not None and not (change.replace and old.query is not None):
            raise _table_exists_error(old)
        check_name(change.table, "view")
        check_comment(change.comment)
        for column in change.columns:
            check_name(column.name, "column")
            check_comment(column.comment)
        if len(change.columns) > TABLE_COLUMNS_MAX:
            raise semantic_error(f"a view may have at most {TABLE_COLUMNS_MAX} columns")
        self._check_table_count(int(old is None))
        self._check_saved_query_count(int(old is None))
        view = saved_queries.defined_view(old or Table(change.database, change.table, (), self._last_id + 1), change)
        saved_queries.check_nesting(view, self.saved_queries())
        self._last_id = max(self._last_id, view.id)
        return [] if old is None else [old], self._store(view)

    def record_earlier_label(self, before: Table, name: str) -> None:
        """Record the name that a column has just lost, if it is a tag or attribute of a table."""
        column = before.by_name.get(name)
        if before.is_base_table and column is not None and column.category in (Category.TAG, Category.ATTRIBUTE):
            added = EarlierLabel(name, column.spelling, column.id)
            labels = *(label for label in before.earlier_labels if label != added), added
            self._store(structs.replace(self.current(before), earlier_labels=labels[-EARLIER_LABELS_MAX:]))

    def disown(self, user: str) -> None:
        """Detach a dropped user's views from that name, so that a new account cannot inherit them."""
        for view in self.all_tables():
            if view.owner == user:
                self._store(with_owner(view, NO_OWNER))

    def set_notified(self, alert: Table, receiver: str, *, is_notified: bool) -> None:
        """Add a receiver to an alert, or remove it."""
        alert = self.current(alert)
        if alert.derivation is not None and alert.alert is not None:
            rule = alerts.with_receiver(alert.alert, receiver, is_notified)
            self._store(structs.replace(alert, derivation=structs.replace(alert.derivation, alert=rule)))

    def adopt_views(self, view_ids: Collection[int], user: str) -> None:
        """Reverse `disown`, except for views that have had another owner since."""
        for view in self.all_tables():
            if view.id in view_ids and view.owner == NO_OWNER:
                self._store(with_owner(view, user))

    def replace_columns(self, table: Table, columns: Sequence[TableColumn]) -> None:
        """Give a table columns that already have their ids. Raises CallerError if there are too many."""
        self._store(with_columns(structs.replace(table, columns=tuple(columns)), ()))

    def restore_defaults(self, dropped: Database) -> None:
        """Give a database that was created again the TTL and policies of the dropped one, unless it has any."""
        current = self._databases[dropped.name]
        if current.ttl_ms is None:
            policies = {policy.database: policy for policy in (*current.policies, *dropped.policies)}
            self._databases[dropped.name] = structs.replace(dropped, policies=tuple(policies.values()))

    def _ttl(self, database: str, ttl_ms: int | None, inherits_none: bool) -> int | None:
        if ttl_ms != changes.DEFAULT_TTL:
            return ttl_ms
        return None if inherits_none else self._databases[database].ttl_ms

    def _change_table(self, change: changes.TableChange) -> tuple[list[Table], Table | None]:
        """Alter or drop a table or view. Return the definitions that were removed, and the new one if there is any."""
        old = self.get(change.database, change.table)
        if old is None:
            if change.if_exists:
                return [], None
            if change.database not in self._databases:
                raise unknown_database(change.database)
            raise unknown_table(change.database, change.table)
        if change.only_view and old.alert:
            raise semantic_error(f"'{old.full_name}' is an alert: write ALERT instead of VIEW")
        if change.only_view and old.derivation is not None:
            raise semantic_error(f"'{old.full_name}' is a materialized view: write MATERIALIZED VIEW instead of VIEW")
        if change.only_view and old.has_storage:
            raise semantic_error(f"'{old.full_name}' is a table, not a view")

        # The new definition is built before the old one is removed, so that a refusal changes nothing.
        new = None if isinstance(change, changes.DropTable) else self._alter_table(old, change)
        frees_name = new is None or new.name != old.name
        if frees_name:  # otherwise a query on a worker could miss the table for a moment
            self._remove(old.database, old.name)
        if new is not None:
            self._store(new)
            if isinstance(change, changes.RenameColumn):
                self._record_renamed_source(new)
            if isinstance(change, changes.LimitPrivateTags):
                self._narrow_private_tags()

        # The fields that views compute from a widened one are widened in the same entry, so that its values fit.
        for field in change.view_fields if isinstance(change, changes.SetColumnType) else ():
            if (view := self.by_id(field.database, field.table_id)) is not None:
                self._store(with_wider_fields(view, {field.column_id: field.type}))

        if frees_name and (history := self.history_of(old)) is not None:
            if new is None:
                self._remove(history.database, history.name)
                return [old, history], None
            name = histories.history_name(new.name)
            if history.name == histories.history_name(old.name) and self.get(new.database, name) is None:
                self._change_table(changes.RenameTable(history.database, table=history.name, new_name=name))

        # A view's last readings are found by its name, so they must follow a rename. After a drop they are returned as
        # removed, which drops their storage too.
        if frees_name and (internal := self._remove(old.database, old.name + INTERNAL_SUFFIX)) is not None:
            if new is None:
                return [old, internal], None
            self._store(structs.replace(internal, name=new.name + INTERNAL_SUFFIX))
        return [old], new

    def _record_renamed_source(self, source: Table) -> None:
        """Tell the views that keep readings of a table its new names. No view keeps any before cluster level 11."""
        for view in self.derived_tables():
            if view.derivation and view.derivation.source_id == source.id and self.internal_table_of(view) is not None:
                self._store(structs.replace(view, derivation=derived_tables.with_latest_names(view.derivation, source)))

    def _alter_table(self, table: Table, change: changes.TableChange) -> Table:
        """Return a table's definition after a change, without storing it. Raises CallerError if it is refused."""
        match change:
            # The refusals for views come first, because the general cases below match the same changes.
            case changes.AddColumns() | changes.DropColumn() | changes.RenameColumn() if table.history_source:
                raise histories.fixed_columns_error(table)
            case changes.AddColumns() | changes.DropColumn() if table.alert:
                raise semantic_error(f"'{table.full_name}' is an alert: its source determines its columns")
            case changes.AddColumns() | changes.DropColumn() if table.derivation is not None:
                raise semantic_error(f"'{table.full_name}' is a materialized view: its query determines its columns")
            case changes.AddColumns() | changes.DropColumn() | changes.SetTableTtl() if table.query is not None:
                text = "its query determines its columns and rows, so use CREATE OR REPLACE VIEW"
                raise semantic_error(f"'{table.full_name}' is a view: {text}")

            case changes.RenameTable(new_name=name):
                if (other := self.get(table.database, name)) is not None:
                    raise _table_exists_error(other)
                check_name(name, "table")
                # The id stays, and with it the rows. Senders of line protocol do not follow the table to its new name.
                return structs.replace(table, name=name, spelling=None, line_source=None, imported_from="")
            case changes.SetTableTtl(ttl_ms=ttl_ms):
                if table.is_reference:
                    reference_tables.check_no_ttl(table.full_name, ttl_ms)
                return structs.replace(table, ttl_ms=self.ttl_for(table, ttl_ms))
            case changes.AddColumns(columns=columns, if_column_not_exists=skips):
                # Concurrent writes may have added some of the columns, or used up the quota.
                added = [new for new in columns if not (skips and new.name in table.by_name)]
                if exceeds_quota(table, change, added):
                    return table
                return with_columns(*reference_tables.with_dates(table, added))
            case changes.SetComment(column=None, comment=comment):
                check_comment(comment)
                return structs.replace(table, comment=comment)
            case changes.DropColumn() | changes.RenameColumn() | changes.SetComment():
                return with_changed_column(table, change)
            case changes.ReplaceComments(comments=comments):
                return with_replaced_comments(table, comments)
            case changes.LimitPrivateTags(tags=names) if table.is_base_table:
                return private_tags.limited_copy(table, names)
            case changes.SetColumnType(column=name, new_type=kind):
                return with_column_type(table, name, kind)
            case changes.MarkTruncatedTimes():
                return structs.replace(table, has_truncated_times=True)
            case changes.RecordLineSource():
                return with_line_source(table, change)
        raise semantic_error(f"{type(change).__name__} does not apply to a table")

    @property
    def last_id(self) -> int:
        """The highest id that any table has had."""
        return self._last_id

    def take_id(self) -> int:
        """Reserve the id of a table that is being restored."""
        self._last_id += 1
        return self._last_id

    def check_restorable(self, database: str, tables: Sequence[Table], *, is_renamed: bool = False) -> None:
        """Raise CallerError unless these tables can be added to a database, which need not exist."""
        if database == INFORMATION_SCHEMA:
            raise semantic_error(f"the database '{INFORMATION_SCHEMA}' can only be queried")
        if database not in self._databases:
            self._check_database_count()
            if is_renamed:
                self._check_new_database(database)
        for table in tables:
            if (existing := self.get(database, table.name)) is not None:
                text = f"'{existing.full_name}' already exists: restore into another database with --as"
                raise table_error(TableStatus.TABLE_ALREADY_EXISTS, text)
        self._check_table_count(len(tables))
        self._check_view_count(sum(table.derivation is not None for table in tables))
        self._check_saved_query_count(sum(table.query is not None for table in tables))

    def _check_table_count(self, added: int) -> None:
        if added and sum(len(self._tables[name]) for name in self._databases) + added > TABLES_MAX:
            raise semantic_error(f"the limit of {TABLES_MAX} tables and views is reached: drop some")

    def _check_saved_query_count(self, added: int) -> None:
        if added and len(self.saved_queries()) + added > (limit := saved_queries.SAVED_QUERIES_MAX):
            raise semantic_error(f"the limit of {limit} views with a query is reached: drop some")

    def _check_view_count(self, added: int) -> None:
        if added and len(self.derived_tables()) + added > MATERIALIZED_VIEWS_MAX:
            raise semantic_error(f"the limit of {MATERIALIZED_VIEWS_MAX} materialized views is reached: drop some")

    def add_restored(self, database: Database, tables: Sequence[Table]) -> None:
        """Add restored tables, and their database if it is missing. Existing tables keep their line sources."""
        self.check_restorable(database.name, tables)
        self._databases.setdefault(database.name, database)
        self._tables.setdefault(database.name, {})
        taken = set(self._sources(database.name))
        for table in sorted(tables, key=lambda table: table.history_source is not None):
            self._store(
                self._relinked(structs.replace(table, line_source=None) if table.line_source in taken else table)
            )
        self._narrow_private_tags()  # a source may have got another query since the drop

    def _relinked(self, table: Table) -> Table:
        """Return a restored table. A history is no longer one if its source is missing, or has got another."""
        if table.history_source is None:
            return table
        source = self.by_id(table.database, table.history_source.table_id)
        if source is None or self.history_of(source) is not None:
            return structs.replace(table, history_source=None)
        return histories.following(table, source)

    def update_columns(self, newer: Mapping[int, Table]) -> None:
        """Update the columns from newer versions of the tables, by id. Used on the copy of the catalog in a backup."""
        for old in self.all_tables():
            if old.has_storage and (new := newer.get(old.id)) is not None:
                named = new if new.name == old.name else old
                updated = structs.replace(
                    new,
                    name=old.name,
                    spelling=named.spelling,
                    line_source=named.line_source,
                    imported_from=named.imported_from,
                    ttl_ms=old.ttl_ms,
                )
                self._store(updated)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> dict[str, Any]:
        """Return the catalog as a JSON value. Equal catalogs give equal values."""
        state = {"databases": self.databases(), "tables": list(self.all_tables()), "last_id": self._last_id}
        dumped: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(state))
        for database in dumped["databases"]:
            _trim(database, [[]])
        for table in dumped["tables"]:
            table[:] = without_unset_fields(table, FIELDS_OF_LEVEL_11)
            if len(table) > FIELDS_OF_LEVEL_11:  # only a cluster at level 12 has it
                continue
            if (derivation := table[-3]) is not None and not derivation["missed"]:  # level 6 does not have this field
                del derivation["missed"]
            _trim(table, [[]])  # the earlier labels
            _trim(table, [None])  # the saved query
            _trim(table, [None])  # the materialized view
            _trim(table, [None, False, ""])
            for column in table[2]:
                _trim(column, [[]])
                _trim(column, [None])
        return dumped

    @classmethod
    def load(cls, databases: Iterable[Any] = (), tables: Iterable[Any] = (), last_id: int = 0) -> TableCatalog:
        """Restore a catalog from the items of `dump`. Raises KeyError or ValueError if they are malformed."""
        catalog = cls()
        for database in msgspec.convert(list(databases), list[Database]):
            catalog._databases[database.name], catalog._tables[database.name] = database, {}
        for table in msgspec.convert(list(tables), list[Table]):
            catalog._store(table)
            last_id = last_id if table.id == KEPT_TABLE.id else max(last_id, table.id)
        catalog._last_id = last_id
        return catalog


def _trim(fields: list[Any], defaults: list[Any]) -> None:
    """Remove the fields of a later level if they are unset, so that nodes of both releases dump the same state."""
    if fields[-len(defaults) :] == defaults:
        del fields[-len(defaults) :]


def _table_exists_error(table: Table) -> Exception:
    return table_error(TableStatus.TABLE_ALREADY_EXISTS, f"{table.noun} '{table.full_name}' already exists")


def check_line_database_name(name: str) -> None:
    """Raise CallerError unless line protocol can create a database of this name."""
    if not _LINE_DATABASE_NAME.fullmatch(name):
        text = f"use up to {TABLE_NAME_CHARS_MAX} printable characters, without slashes"
        raise table_error(TableStatus.ILLEGAL_NAME, f"{name[:100]!r} is not a valid database name: {text}")


def with_owner(view: Table, owner: str) -> Table:
    if view.derivation is not None:
        return structs.replace(view, derivation=structs.replace(view.derivation, owner=owner))
    return view if view.query is None else structs.replace(view, query=structs.replace(view.query, owner=owner))
