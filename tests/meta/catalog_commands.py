"""Draws changes to the table catalog over a few names, so that tables are often replaced, renamed and created again."""

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables import catalog, changes
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from tests.meta.generated_logs import Choices
from tests.meta.membership_commands import MembershipCommands

NUMBERS = ClientType.INT32, ClientType.INT64, ClientType.DOUBLE
TIME = TableColumn("time", ClientType.TIMESTAMP, Category.TIME)
MISSING = Table("d", "gone", (TIME,), 99)


class CatalogCommands(MembershipCommands):
    """The changes of statements, line protocol and the refreshes of views."""

    def database(self) -> str:
        return self.mostly("d", "e", "e", "f", "a/b", catalog.INFORMATION_SCHEMA)

    def name(self) -> str:
        return self.mostly(self.one("a", "a2", "b", "c", "d"), "", "four", "large")

    def comment(self) -> str | None:
        return self.mostly(self.one(None, None, "x"), "yy", "zzz")

    def ttl(self) -> int | None:
        return self.one(None, 5, 9, changes.DEFAULT_TTL)

    def user(self) -> str:
        return self.mostly(self.one("anna", "bert"), "root", "carl")

    def table(self, attribute: str = "name") -> Table:
        """Return a table, usually one in which this attribute is set."""
        attribute = self.mostly(attribute, "name")
        tables = [*self.state.tables.tables("d"), *self.state.tables.tables("e")]
        return self.known((table for table in tables if getattr(table, attribute)), MISSING)

    def columns(self, source: str | None = None) -> tuple[TableColumn, ...]:
        columns = [TableColumn(name, ClientType.STRING, Category.TAG) for name in self.some("ab", 0.4)]
        columns += [TableColumn(name, self.choice(NUMBERS), Category.FIELD, source=source) for name in self.some("cd")]
        if self.flag(0.3):
            kind = self.mostly(ClientType.STRING, ClientType.TIMESTAMP), self.one(*Category, Category.ATTRIBUTE)
            odd = TableColumn(self.one("e", self.name()), *kind, 0, self.comment(), self.mostly(None, "s"))
            columns.append(self.mostly(odd, replace(TIME, name="ts")))
        return tuple(columns)

    def similar_columns(self, table: Table) -> tuple[TableColumn, ...]:
        retyped = [replace(old, type=self.choice(NUMBERS)) if old in table.fields else old for old in table.columns]
        added = [new for new in self.columns() if new.name not in table.by_name]
        return tuple(self.one(*[table.columns] * 4, retyped, [*added, *retyped], table.columns[::-1], retyped[:-1]))

    def create_table(self) -> changes.AnyChange:
        view = catalog.TreeSource("root.a") if self.flag(0.3) else None
        fields = (
            self.columns(view and "s"),
            self.ttl(),
            self.comment(),
            view,
            self.flag(0.3),
            bool(view) and self.flag(),
        )
        return changes.CreateTable(self.database(), self.name(), *fields)

    def alter(self, kind: Any, **fields: Any) -> changes.AnyChange:
        table = self.table()
        if "column" in kind.__struct_fields__:
            fields.setdefault("column", self.known([*table.by_name, "c"], "x"))
        database = self.mostly(table.database, "d", "f")
        return kind(database, table=table.name, if_exists=self.flag(), only_view=self.flag(0.1), **fields)

    def widen(self) -> changes.AnyChange:
        field = changes.ViewFieldType("d", self.table("derivation").id, self.randrange(4), self.choice(NUMBERS))
        return self.alter(changes.SetColumnType, new_type=self.choice(NUMBERS), view_fields=(field,))

    def declare_lines(self) -> changes.AnyChange:
        database, name = self.database(), self.name()
        old = self.state.tables.get(database, name)
        source = catalog.LineSource(self.choice("dD"), self.one("autogen", "week"), self.one(name, "A"))
        source = self.mostly(old and old.line_source, None) or source
        columns = self.some(old.columns[1:]) if old and self.flag() else self.columns()
        spelled = [replace(new, spelling=self.mostly(new.name, "A", "a", "c"), typed_weeks=(1,)) for new in columns]
        options = self.flag(0.7), self.flag(0.2), self.one("", "", "x", "y"), self.one(UNSET, "anna"), self.flag(0.3)
        return changes.DeclareLines(database, name, self.near(old.id if old else 0), source, tuple(spelled), *options)

    def define_derived_table(self) -> changes.AnyChange:
        old = self.table("derivation")
        if old is MISSING or self.flag(0.25):
            old = Table(self.database(), self.name(), (TIME, *self.columns()))
        source_id = old.derivation.source_id if old.derivation and self.flag() else self.table().id
        source = "d", source_id, ((self.choice("aab"), self.one(1, 1, 2)),)
        derivation = catalog.Derivation(
            self.choice("pq"), "Z", (self.near(9),), self.one(None, "anna", "bert"), *source
        )
        options = self.ttl(), self.comment(), self.flag(0.15), self.flag(0.85), self.flag(0.7)
        return changes.DefineDerivedTable(old.database, old.name, self.similar_columns(old), derivation, *options)

    def define_readings(self) -> changes.AnyChange:
        view = self.known(self.state.tables.derived_tables(), MISSING)
        old = self.state.tables.internal_table_of(view)
        return changes.DefineInternalTable("d", view.id, self.similar_columns(old) if old else self.columns())

    def define_view(self) -> changes.AnyChange:
        read = self.some([self.table(), self.table("query")], 0.7)
        sources = tuple(catalog.QuerySource("", table.name, table.database, table.id, (), ()) for table in read)
        query = catalog.SavedQuery("q", "Z", self.one(None, "anna", "bert"), sources)
        columns = {new.name: replace(new, comment=self.comment()) for new in (TIME, *self.columns())}
        options = self.comment(), self.flag(0.2), self.flag(0.8)
        return changes.DefineView(self.database(), self.name(), tuple(columns.values()), query, *options)

    def view_types(self) -> changes.AnyChange:
        view = self.table("query")
        return changes.SetViewTypes("d", view.id, self.one(0, 1), tuple(self.choice(NUMBERS) for _ in view.columns))

    def refresh(self) -> changes.AnyChange:
        view = self.table("derivation")
        cutoffs = tuple((path, self.randrange(20)) for path in ((), *self.some([("a",), ("b",)])))
        revision, expected = (
            (view.derivation.revision, view.derivation.expired.by_path) if view.derivation else (0, {(): 0})
        )
        windows = self.choice(
            [changes.RecordMissed, changes.RecordStalled if self.level > 10 else changes.RecordMissed]
        )
        return self.one(
            changes.RecordRefresh("d", view.id, self.one(None, 5)),
            changes.RecordExpiry("d", view.id, cutoffs),
            changes.ClearSuspects("d", view.id, self.ranges()),
            changes.UnfreezeWindows("d", view.id, self.near(revision), tuple(expected.items()), cutoffs),
            *[windows("d", view.id, self.ranges(), self.ranges())] * 2,
        )

    def names(self) -> Choices:
        return [
            (1.5, lambda: changes.CreateDatabase(self.one("d", "d", "e", "f", "a/b"), self.one(None, 7), self.flag())),
            (0.3, lambda: changes.DropDatabase(self.choice("deef"), self.flag())),
            (4, self.create_table),
            (2.5, lambda: self.alter(changes.DropTable)),
            (1.5, lambda: self.alter(changes.RenameTable, new_name=self.name())),
            (3, lambda: self.alter(changes.RenameColumn, new_name=self.name(), if_column_exists=self.flag())),
        ]

    def alterations(self) -> Choices:
        return [
            (1, lambda: changes.AlterDatabase(self.choice("def"), self.ttl(), self.flag())),
            (1.5, lambda: self.alter(changes.SetTableTtl, ttl_ms=self.ttl())),
            (3, lambda: self.alter(changes.AddColumns, columns=self.columns(), if_column_not_exists=self.flag())),
            (2, lambda: self.alter(changes.DropColumn, if_column_exists=self.flag())),
            (
                2,
                lambda: self.alter(changes.SetComment, column=self.one(None, "c"), comment=self.one("yy", "zzz", None)),
            ),
            (2, self.widen),
        ]

    def lines(self) -> Choices:
        def policy() -> catalog.DefaultPolicy | None:
            return self.mostly(catalog.DefaultPolicy(self.choice("dDx"), "week", self.one(None, 7)), None)

        def spellings() -> dict[str, Any]:
            return {"measurement": self.choice("aA"), "keys": self.some("AbC"), "has_truncated_times": self.flag(0.3)}

        return [
            (9, self.declare_lines),
            (2, lambda: changes.CreateLineDatabase(self.one("d", "d", "e", "f", "a/b"), policy())),
            (2, lambda: self.alter(changes.RecordLineSource, **spellings())),
            (0.3, lambda: self.alter(changes.MarkTruncatedTimes)),
            (0.3, lambda: changes.CreateKeptTable(catalog.KEPT_DATABASE)),
        ]

    def views(self) -> Choices:
        readings = 5 * (self.level > 10), self.define_readings
        return [
            (10, self.define_derived_table),
            (10, self.refresh),
            (6, self.define_view),
            (1, self.view_types),
            readings,
        ]
