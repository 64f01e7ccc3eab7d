"""Draws the meta commands of links, sites, accounts, the tree's definitions and restores."""

from typing import Any

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagTest
from iotdb_cluster.common import link_records as records
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.meta.grace import STEP_MS_MIN
from iotdb_cluster.meta.partial_restores import RestoreSubject, TreeDefinitions
from iotdb_cluster.meta.templates import Template
from iotdb_cluster.tables.catalog import Database
from tests.meta.catalog_commands import CatalogCommands
from tests.meta.generated_logs import Choices

PATHS = "root.a", "root.ab", "root.a.x", "root.b.x", "root.b"


class ServiceCommands(CatalogCommands):
    """The commands of all subjects. Each method that returns `Choices` is one subject."""

    clock_ms = 100 * STEP_MS_MIN

    def key(self) -> str:
        return self.mostly(self.choice("mmn"), "o")

    def link_progress(self) -> commands.Command:
        link = self.known(self.state.links.all(), records.Link("", "", None, "", "", ""))
        table, token = self.table(), self.mostly(link.offered, "old")
        columns = tuple((column.id, column.name) for column in table.columns)
        sent = records.LinkedTable(table.id, self.mostly(table.name, "a"), columns, center_version="v")
        return self.one(
            *[commands.OfferConnection(link.id, f"t{self.state.applied}"), commands.RecordLinkedTable(link.id, sent)]
            * 2,
            commands.ConfirmConnection(link.id, records.Connection(1, token), *["place"] * (self.level > 10)),
            commands.RetireIdentity(link.id, token, "unknown"),
            commands.RecordLinkProgress(link.id, self.one(None, 1, 2), self.one(None, 3, 4)),
            commands.MarkLinkIncomplete(link.id),
            commands.RecordLinkGap(link.id, table.id, self.ranges()),
            commands.RecordViewSources(link.id, table.id, self.some("xy")),
            commands.RecordTableHistory(link.id, table.id, self.choice("xy"), self.randrange(9)),
            commands.RecordKeptRows(link.id, table.id, self.ranges(), self.ranges(), self.ranges()),
            commands.OverwriteCopy(link.id, table.id),
        )

    def links(self) -> Choices:
        proxy = records.LinkOptions(proxy="http://user:secret@proxy")

        def link() -> records.Link:
            login = self.choice("uv"), self.user(), self.one("secret", "secret", None)
            return records.Link(self.key(), self.database(), self.one(None, ("a", "b", "c")), *login)

        return [
            (24, self.link_progress),
            (4, lambda: commands.CreateLink(link(), self.flag())),
            (0.6, lambda: commands.DropLink(self.choice("mno"), self.flag())),
            (2, lambda: commands.AlterLink(self.key(), *(self.one(None, new) for new in ("u", "other", proxy)))),
            (1, lambda: commands.PauseLink(self.key(), self.one(None, "paused"))),
            (1, lambda: commands.AcceptLinkGaps(self.key())),
        ]

    def site_progress(self) -> commands.Command:
        site = self.known(self.state.sites.all(), records.Site("x", None, "d"))
        if site.connection is None or self.flag(0.15):
            previous = self.one(None, site.connection, records.Connection(self.randrange(5), "t"))
            return commands.AcceptConnection(site.name, self.choice("ijkl"), previous, self.choice("stuv"))
        sender, table = (site.name, self.mostly(site.connection.token, "old")), self.table()
        if site.tables and self.flag(0.6):
            sent = self.choice(site.tables)
            kind = commands.ChargeUnprovenDeletes if self.flag(0.2) else commands.ChargeDeletes
            counts = self.randrange(4), self.randrange(5), self.randrange(30)
            return kind(*sender, self.mostly(sent.name, "x"), *counts, self.near(sent.horizon), self.near(sent.day))
        source = commands.RecordSiteSource(*sender, table.name, self.choice("xy"), self.flag(), self.randrange(20))
        bindings = records.ColumnBindings(self.near(table.id), self.choice("xy"), renames=self.one(0, 0, 1))
        return self.one(
            *[source] * (4 if self.state.tables.get(site.database, table.name) else 0),
            *[commands.BindSiteColumns(*sender, table.name, bindings)] * 4,
            commands.RecordTableVersions(*sender, records.TableVersions({}, self.randrange(9))),
            commands.RecordSiteContact(*sender, self.randrange(9), records.SiteReport(self.randrange(9))),
        )

    def sites(self) -> Choices:
        def site() -> records.Site:
            return records.Site(self.key(), self.mostly(self.user(), None), self.choice("ddde"), self.choice("sst"), 3)

        return [
            (36, self.site_progress),
            (6, lambda: commands.CreateSite(site(), self.flag())),
            (1, lambda: commands.DropSite(self.choice("mno"), self.flag())),
            (4, lambda: commands.DecideDeletes(self.key(), self.flag(), self.randrange(20))),
        ]

    def password(self) -> str:
        return f"scrypt$1$1${self.one('aa', 'bb')}$h"

    def accounts(self) -> Choices:
        def grant() -> commands.Command:
            scope, condition = ObjectName("d", self.one("", "a")), (TagTest(self.choice("ab"), ("x",), False),)
            return commands.ChangeTagGrants(self.user(), False, True, [TablePrivilege.SELECT], scope, False, condition)

        return [
            (1, lambda: commands.CreateUser(self.user(), self.password())),
            (0.5, lambda: commands.CreateUsers([(self.user(), "aa")], "fleet")),
            (0.7, lambda: commands.DropUser(self.user())),
            (1, grant),
        ]

    def template(self) -> tuple[Any, ...]:
        return self.key(), self.flag(0.2), tuple((name, "INT32", "RLE", "LZ4") for name in self.some("abca", 0.4))

    def registries(self) -> Choices:
        def backup() -> CompletedBackup:
            return CompletedBackup(self.state.applied, self.one("", "s", "s"), self.choice("xyz"), 2, 1)

        def rule() -> MqttRule:
            return MqttRule(self.choice("mno"), self.choice("xyz"), "d", "a")

        return [
            (2, lambda: commands.AlterPassword(self.user(), self.password(), self.one(None, "aa"), self.password())),
            (3, lambda: commands.CreateSecrets(self.choice("mno"), [(self.user(), "ab"), (self.user(), "cd")], 5)),
            (2, lambda: commands.DropSecrets(self.key(), [self.user(), self.user()], self.flag())),
            (1, lambda: commands.DropPasswords([self.user(), self.user()])),
            (4, lambda: commands.CreateMqttRule(rule(), self.flag(), self.flag())),
            (1, lambda: commands.DropMqttRule(self.key(), self.flag())),
            (3, lambda: commands.RecordBackup(self.choice("xy"), backup())),
            (3, lambda: commands.CreateTemplate(*self.template())),
            (1, lambda: commands.ExtendTemplate(*self.template()[::2])),
            (1, lambda: commands.DropTemplate(self.key())),
            (4, lambda: commands.AssignTemplate(self.key(), self.choice(PATHS), self.flag(0.6))),
        ]

    def database_id(self) -> int:
        return self.known((database.id for database in self.state.databases(dropping=True, hidden=True)), 1)

    def tree(self) -> Choices:
        return [
            (3, lambda: commands.CreateDatabase(self.choice(PATHS), self.mostly("", "root.old"))),
            (1, lambda: commands.DropDatabases(self.some(PATHS, 0.25))),
            (3, lambda: commands.FinishDrop(self.database_id())),
        ]

    def advance(self) -> commands.Command:
        elapsed_ms = self.one(0, STEP_MS_MIN)
        self.clock_ms += elapsed_ms + self.one(0, 0, 0, 1, 2, 2, 3, -1, -2, -4) * STEP_MS_MIN
        times = self.clock_ms, elapsed_ms, self.one(0, 1, 2), 4, self.mostly(1, 2)
        return commands.AdvanceGrace(self.near(self.state.grace.sequence), *times)

    def expiry(self) -> Choices:
        def path() -> str:
            return self.mostly(self.choice(PATHS), "root") + self.one("", ".**")

        def query() -> commands.Command:
            times = self.one(STEP_MS_MIN, STEP_MS_MIN, 0, 1), self.one(0, 7, self.clock_ms), 2, 1, False, self.clock_ms
            return commands.CreateContinuousQuery(self.key(), "", "", self.user(), "Z", *times)

        def window() -> commands.Command:
            name, query_id = self.known(((item.name, item.id) for item in self.state.continuous.all()), ("m", 1))
            return commands.EndWindow(name, query_id, self.clock_ms + self.randrange(3) * STEP_MS_MIN)

        return [
            (10, self.advance),
            (3, lambda: commands.SetTtl(self.one("root", *PATHS), self.one(None, -1, 0, 5, 9))),
            (7, lambda: commands.SetPathTtl(path(), self.one(None, 3, 5, 9))),
            (5, lambda: commands.UnsetPathTtl(self.one(path(), self.known(dict(self.state.ttl_rules), "root.a")))),
            (1, lambda: commands.EndGrace(self.clock_ms, self.one(None, [self.database_id()]))),
            (2, lambda: commands.RecordErasure([self.database_id()], self.clock_ms)),
            (0.5, lambda: commands.RestoreErasure(self.database_id(), ["root.a", 4, []])),
            (1, query),
            (3, window),
            (1, lambda: commands.DropContinuousQuery(self.key())),
        ]

    def partial_restore(self) -> commands.Command:
        restore = self.known(self.state.partial_restores.pending, None)
        if restore is None or self.flag(0.1):
            subject = RestoreSubject("s", "d", self.one("", "a"), self.one("", "", "", "root.a", "root.c"))
            return commands.BeginPartialRestore(subject, self.one("", "root.old"))
        attempt, path = self.mostly(restore.attempt, 1), restore.subject.tree_path
        if self.flag(0.1):
            return commands.AbortPartialRestore(attempt)
        if path:
            template = Template(*self.template())
            definitions = TreeDefinitions(self.one(None, 6), {f"{path}.x": 4}, [template], {path: template.name})
            return commands.PublishTree(attempt, definitions)
        table, staged = self.table(), restore.tables.values()
        if self.flag(0.5) and all(old.name != table.name or old.id == table.id for old in staged):
            return commands.StageTable(attempt, table, self.one("", "root.old"))
        database = self.one("d", "e", self.database())
        linked = {link.id for link in self.state.links.all() if link.database == database}
        names = [
            (link, records.LinkedTable(old.id, self.one(old.name, self.table().name), (), 0, "v"))
            for link in sorted(linked)
            for old in staged
        ]
        return commands.PublishTables(attempt, Database(database, 8), (), tuple(names))

    def restores(self) -> Choices:
        return [(25, self.partial_restore)]

    def full_restores(self) -> Choices:
        def attempt() -> int:
            return self.near(self.state.restore_attempt.id if self.state.restoring else 0)

        return [
            (8, lambda: commands.BeginRestore(self.mostly("x", "y"))),
            (3, lambda: commands.DropDatabases(["root"])),
            (2, lambda: commands.RestoreItems(attempt(), {"database": {self.choice(PATHS): {"ttl_ms": 5}}})),
            (1, lambda: commands.RestoreTableStorage(attempt(), "root.a")),
            (1, lambda: commands.FinishRestore(attempt())),
            (1, self.partial_restore),
        ]
