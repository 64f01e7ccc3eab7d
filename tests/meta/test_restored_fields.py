"""A restore is complete by construction: every field of the meta state is restored or listed as cluster-specific."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any
from unittest.mock import Mock

import pytest

from iotdb_cluster.auth import AuthState, GroupedPrivilege, Privilege
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagTest
from iotdb_cluster.common.link_records import (
    ColumnBindings,
    Connection,
    Link,
    LinkedTable,
    LinkOptions,
    Site,
    SiteReport,
    TableVersions,
)
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.receiver_records import Receiver, ReceiverOptions
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import MetaState, commands, portable
from iotdb_cluster.meta.command_codec import encode
from iotdb_cluster.meta.levels import LEVEL
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import (
    AlertRule,
    Category,
    DefaultPolicy,
    Delivery,
    Derivation,
    Exemption,
    LineSource,
    QuerySource,
    SavedQuery,
    TableColumn,
    TreeSource,
    ViewSource,
)
from tests.support.meta_model import apply

# To add a field to the meta state: carry it in `meta/portable.py`, give it a value in `populated` and list it here; or
# add it to `portable.CLUSTER_SPECIFIC` with the reason.
RESTORED = {
    "MetaState": "_databases auth ttl_rules templates continuous tables mqtt_rules links sites receivers uptime "
    "screens",
    "Receivers": "_by_name",
    "Receiver": "name address options is_paused users roles",
    "ReceiverOptions": "console wants_problems heartbeat_ms",
    "Uptime": "seen_ms outages reached_ms later_outages",
    "AlertRule": "source_name delay until is_silence charted_column defined_at delivered exemptions is_filled "
    "is_paused wait_ms detailed",
    "Delivery": "receiver number knows_failure lagging lacks_open unjudged",
    "Exemption": "devices start end is_retirement",
    "Links": "_by_name",
    "Link": "name database selected url user options created_ms complete_until_ms verified_ms tables gaps copies "
    "is_incomplete site_tag",
    "TableCopy": "table sources source_breaks history outdated_before overwrites kept_deletes kept_values",
    "LinkOptions": "interval_ms max_rate since ca_file proxy",
    "LinkedTable": "id name columns breaks center_version databases",
    "Sites": "_by_name",
    "Site": "name user database tag deletes_per_day created_ms identity former_identities contact_ms report tables "
    "bindings versions",
    "TableVersions": "by_name told_ms",
    "ColumnBindings": "table_id edge_table site_tag tags contested renames",
    "SiteReport": "interval_ms complete_until_ms problems",
    "SiteTable": "name source horizon day removed approved held held_until is_unproven",
    "Screens": "_by_name",
    "Screen": "user account name charts token_hash shared_ms",
    "MqttRules": "_by_name",
    "MqttRule": "name topic database table time time_unit time_zone tags fields max_columns created_ms "
    "list_path ignored",
    "TableCatalog": "_databases _tables _by_spelling _histories",
    "Database": "name ttl_ms policies",
    "DefaultPolicy": "database name ttl_ms",
    "LineSource": "database policy measurement",
    "Table": "database name columns id ttl_ms comment view next_column_id spelling has_truncated_times "
    "line_source keeps_backslashes imported_from derivation query earlier_labels kind history_source view_copy",
    "ViewCopy": "private_tags",
    "HistorySource": "table_id attribute_ids",
    "EarlierLabel": "name spelling column_id",
    "SavedQuery": "text zone owner sources revision",
    "QuerySource": "written_database written_name database table_id columns used_ids",
    "Derivation": "query zone windows owner source_database source_id source_columns revision expired_before "
    "stale_since_ms expired_by_path missed suspect max_age stalled renamed_columns alert is_filling joined "
    "copied_tags private_tags",
    "ViewSource": "database table_id columns written_database written_name reach",
    "TableColumn": "name type category id comment source spelling typed_weeks earlier_types",
    "TreeSource": "prefix restrict",
    "TableGrants": "_scopes size_bytes",
    "TagGrants": "options _by_scope",
    "TagGrant": "scope privilege condition renamed",
    "TagTest": "tag values has_user",
    "ObjectName": "database table",
    "DatabaseRegistry": "_by_path _nodes",
    "DatabaseRecord": "path ttl_ms",
    "AuthState": "_users _roles _role_patterns _table_grants _tag_grants grantors",
    "Grantors": "_by_holder",
    "_User": "password grants roles patterns secrets",
    "StoredSecret": "name hashed created_ms",
    "PatternGrants": "_paths size_bytes",
    "TtlRules": "_rules",
    "TemplateRegistry": "_by_name _paths",
    "Template": "name aligned columns",
    "TemplateColumn": "name type encoding compressor",
    "ContinuousQueries": "_by_name",
    "ContinuousQuery": "name statement select user zone every boundary start_offset end_offset skips done",
}
QUERY = {"statement": "CREATE", "select": "SELECT", "zone": "UTC", "every": 10, "boundary": 3, "skips": 1, "done": 60}
FIELD = TableColumn("flow", ClientType.DOUBLE, Category.FIELD, comment="l/s")
TAG = TableColumn("site", ClientType.STRING, Category.TAG)
OWN_SITE = (TagTest("site", ("north",), has_user=True),)
VIEW_FIELD = TableColumn("flow", ClientType.DOUBLE, Category.FIELD, source="Flow")
LINE_TAG = TableColumn("site", ClientType.STRING, Category.TAG, spelling="Site")
LINE_FIELD = TableColumn("flow", ClientType.DOUBLE, Category.FIELD, spelling="Flow", typed_weeks=(3, 4))
ROLLUP = Derivation(
    "SELECT ...",
    "Europe/Rome",
    (60, 5),
    "anna",
    "plant",
    1,
    (("flow", 1),),
    2,
    300,
    400,
    ((("a", None), 500),),
    max_age=600,
    renamed_columns=(("rate", 1),),
    is_filling=True,
    joined=(ViewSource("plant", 2, (("price", 1),), "plant", "terms", 60),),
    copied_tags=((0, (0, 1)),),
    private_tags=(0,),
    alert=AlertRule(
        "pumps",
        60,
        "flow < 1",
        True,
        1,
        7,
        (("shift", 9, True),),
        (Exemption(((0, ("a",)),), 1, 2, True),),
        True,
        True,
        5_000,
        (Delivery("shift", 9, True, (("4f", 3),), True, 2),),
    ),
)
SAVED_QUERY = SavedQuery("SELECT ...", "Z", "anna", (QuerySource("plant", "pumps", "plant", 1, (("flow", 1),), (1,)),))
TABLE_CHANGES = (
    changes.CreateDatabase("plant", 7_000),
    changes.CreateTable("plant", "pumps", (FIELD,), comment="all pumps"),
    changes.RecordLineSource("plant", table="pumps", measurement="Pumps", keys=("Flow",), has_truncated_times=True),
    changes.CreateTable("plant", "tree", (VIEW_FIELD,), view=TreeSource("root.plant", restrict=True)),
    changes.CreateLineDatabase("plant", DefaultPolicy("Plant", "raw", 7_000)),
    changes.DeclareLines(
        "plant", "valves", 0, LineSource("Plant", "raw", "Valves"), (LINE_FIELD, LINE_TAG), True, False, "old"
    ),
    changes.RenameColumn("plant", table="valves", column="site", new_name="place"),
    changes.DefineDerivedTable("plant", "hourly", (FIELD,), ROLLUP, 9_000, "means", False, False),
    changes.ClearSuspects("plant", 4, ((10, 19),)),
    changes.RecordMissed("plant", 4, ((10, 19),), ()),
    changes.RecordStalled("plant", 4, ((20, 29),), ()),
    changes.AddColumns("plant", table="pumps", columns=(TableColumn("starts", ClientType.INT32, Category.FIELD),)),
    changes.SetColumnType("plant", table="pumps", column="starts", new_type=ClientType.INT64),
    *[changes.DefineView("plant", "saved", (FIELD,), SAVED_QUERY, None, False, True)] * 2,
    changes.CreateTable("plant", "rooms", (TableColumn("max_temp", ClientType.STRING, Category.ATTRIBUTE),)),
    changes.DefineHistory("plant", 6, (1,), "rooms_history"),
    changes.LimitPrivateTags("plant", table="valves", tags=("place",)),
)
MQTT_RULE = MqttRule(
    "plugs", "tele/{id}", "plant", "plugs", "ts", "s", "Z", (("a.b", "b"),), ("c",), 9, 1, "c", ("tele/x",)
)
LINK_OPTIONS = LinkOptions(5_000, 200_000, 7, "/ca.pem", "http://proxy:3128")
LINK = Link("center", "plant", ("pumps",), "https://center", "gw", "secret", LINK_OPTIONS, created_ms=3)
SITE_COMMANDS = (
    commands.CreateSite(Site("north", "anna", "plant", created_ms=4), False),
    commands.AcceptConnection("north", "first edge", None, "a"),
    commands.AcceptNewEdge("north"),
    commands.AcceptConnection("north", "second edge", None, "b"),
    commands.RecordSiteSource("north", "b", "pumps", "origin", True, 50),
    commands.BindSiteColumns("north", "b", "pumps", ColumnBindings(1, "edge/1", 1, (("a", 2),), (("b", 3),), 1)),
    commands.ChargeDeletes("north", "b", "pumps", 10, 10, 60, 50, 9),
    commands.ChargeDeletes("north", "b", "pumps", 10, 200_000, 60, 50, 9),
    commands.DecideDeletes("north", True, 70),
    commands.ChargeUnprovenDeletes("north", "b", "pumps", 10, 400_000, 60, 50, 9),
    commands.RecordTableVersions("north", "b", TableVersions({"pumps": "a/1/0/None"}, 70)),
    commands.RecordSiteContact("north", "b", 80, SiteReport(1_000, 75, ("a problem",))),
)
DATABASES = ("root.plant", "root.fleet")


def new_cluster(administrator: str = "root") -> MetaState:
    state = MetaState()
    settings = {"cluster_name": "c", "replication": 1, "partition_interval_ms": 1_000}
    nodes = [(1, "a", 1, 2, 3)]
    apply(state, commands.Bootstrap(settings, nodes, "initial", LEVEL, commands.DATA_REPLICAS_FROM, administrator))
    return state


def populated() -> MetaState:
    state, read, write = new_cluster(), GroupedPrivilege.READ_DATA, GroupedPrivilege.WRITE_DATA
    for command in (
        *(commands.CreateDatabase(path) for path in DATABASES),
        commands.SetTtl("root.plant", 5_000),
        commands.SetPathTtl("root.plant.keep", None),
        commands.SetPathTtl("root.**", 9_000),
        commands.AlterPassword("root", "changed"),
        commands.CreateUser("anna", "hash"),
        commands.CreateSecrets("first", [("anna", "ab"), ("root", "cd")], 5),
        commands.CreateRole("watcher"),
        commands.GrantRoleToUser("watcher", "anna"),
        commands.GrantUserPrivileges("anna", [Privilege.INSERT_TIMESERIES], "root.fleet"),
        commands.GrantRolePrivileges("watcher", [Privilege.READ_TIMESERIES], "root.plant"),
        commands.GrantGrouped("anna", False, [read], ["root.plant.**"], True),
        commands.GrantGrouped("anna", False, [write], ["root.plant.**"], False),
        commands.GrantGrouped("watcher", True, [write], ["root.fleet.**"], True),
        commands.CreateTemplate("pump", True, [("flow", "DOUBLE", "GORILLA", "LZ4")]),
        commands.AssignTemplate("pump", "root.plant.pumps", True),
        commands.CreateContinuousQuery(name="a", user="anna", start_offset=20, end_offset=5, **QUERY),
        commands.CreateContinuousQuery(name="b", user="root", start_offset=10, end_offset=0, **QUERY),
        commands.CreateMqttRule(MQTT_RULE, False, False),
        commands.CreateUsers([("ben", "0b")], "watcher"),
        commands.CreateScreen("ben", "0b", "wall", ["s=root.plant.**"], False, False),
        commands.CreateScreen("", "", "wall", [], False, False),
        commands.SetScreenToken("", "", "wall", "ef", 6),
        commands.CreateReceiver(
            Receiver("shift", "https://host/a", "https://host", ReceiverOptions("https://plant", True, 9), True), False
        ),
        commands.ChangeReceiverGrant("anna", False, True, "shift"),
        *(commands.ChangeTables.of(change) for change in TABLE_CHANGES),
        commands.ChangeTablePrivileges("anna", False, True, [TablePrivilege.SELECT], ObjectName("plant"), True),
        *(
            commands.ChangeTagGrants(
                "anna", False, True, [TablePrivilege.INSERT], ObjectName("plant", table), True, OWN_SITE
            )
            for table in ("", "pumps")
        ),
        commands.ChangeTables.of(changes.AddColumns("plant", table="pumps", columns=(TAG,))),
        commands.ChangeTables.of(changes.RenameColumn("plant", table="pumps", column="site", new_name="place")),
        commands.ChangeReceiverGrant("watcher", True, True, "shift"),
        commands.GrantGrouped("ben", False, [read], ["root.plant.a"], False, issuer="anna"),
        commands.RecordUptime(10, False),
        commands.RecordUptime(50, True),
        commands.RecordUptime(30, False),
        *SITE_COMMANDS,
        commands.CreateLink(LINK, False),
    ):
        apply(state, command)
    link_id = state.applied
    for command in (
        commands.OfferConnection(link_id, "a"),
        commands.ConfirmConnection(link_id, Connection(1, "a"), "origin"),
        commands.RecordLinkedTable(link_id, LinkedTable(1, "pumps", ((1, "flow"),), 1, "version", (7,))),
        commands.RecordLinkProgress(link_id, 5, 6),
        commands.MarkLinkIncomplete(link_id),
        commands.RecordLinkGap(link_id, 1, ((1, 2),)),
        commands.RecordViewSources(link_id, 1, ("table 2",)),
        commands.RecordViewSources(link_id, 1, ("table 3",)),
        commands.OverwriteCopy(link_id, 1),
        commands.RecordTableHistory(link_id, 1, "a/0", 50),
        commands.RecordKeptRows(link_id, 1, ((3, 4),), ((5, 6),), ()),
    ):
        apply(state, command)
    return state


def begin(target: MetaState, backup: str = "backup") -> int:
    return int(apply(target, commands.BeginRestore(backup))["attempt"])


def restore(source: MetaState, target: MetaState) -> int:
    attempt, items = begin(target), source.export()
    for section in (*portable.ACCOUNTS, *portable.TABLES):
        apply(target, commands.RestoreItems(attempt, {section: items[section]}))
    for path in sorted(items["database"]):
        of_table = commands.RestoreTableStorage(attempt, path)
        apply(target, of_table if is_table_path(path) else commands.CreateDatabase(path))
    for section in portable.DEFINITIONS:
        apply(target, commands.RestoreItems(attempt, {section: items[section]}))
    return attempt


def attributes(value: object) -> dict[str, Any]:
    slots = [name for kind in type(value).__mro__ for name in getattr(kind, "__slots__", ())]
    names = [*getattr(value, "_fields", ()), *slots, *getattr(value, "__dict__", ())]
    names = getattr(value, "__struct_fields__", names)  # without cached properties
    return {name: getattr(value, name) for name in names}


def walk(value: Any, where: tuple[Any, ...] = ()) -> Iterator[tuple[str, tuple[Any, ...], Any]]:
    """Yield (class.field or "", location, value) for every field and leaf that is not cluster-specific."""
    if value is None or isinstance(value, str | int | float | bytes | Enum):
        yield "", where, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from walk(item, (*where, key))
    elif isinstance(value, set | frozenset):
        yield "", where, frozenset(value)
    elif type(value) in (list, tuple):
        for index, item in enumerate(value):
            yield from walk(item, (*where, index))
    else:
        assert attributes(value), f"cannot inspect {type(value).__name__} at {where}"
        for name, item in attributes(value).items():
            field = f"{type(value).__name__}.{name}"
            if field not in portable.CLUSTER_SPECIFIC:
                yield field, (*where, name), item
                yield from walk(item, (*where, name))


def leaves(state: MetaState) -> dict[tuple[Any, ...], Any]:
    return {where: value for field, where, value in walk(state) if not field}


def test_every_field_is_restored_or_listed_as_cluster_specific() -> None:
    restored = {f"{kind}.{name}" for kind, names in RESTORED.items() for name in names.split()}
    fields = [(field, value) for field, _, value in walk(populated()) if field]
    assert {field for field, _ in fields} == restored
    assert {field for field, value in fields if value} == restored, "the sample state leaves a field empty"


def test_restored_meta_state_equals_the_source_also_after_a_restart() -> None:
    source, target = populated(), new_cluster()
    restore(source, target)
    assert leaves(target) == leaves(source)
    assert leaves(MetaState.load(target.dump())) == leaves(source)
    assert set(source.export()) == {*portable.ACCOUNTS, *portable.TABLES, *portable.DEFINITIONS}


@pytest.mark.parametrize(
    ("command", "difference"),
    [
        (commands.AlterPassword("root", "other"), "administrator account"),
        (commands.RevokeRoleFromUser("watcher", "anna"), "user anna"),
        (
            commands.GrantGrouped("anna", False, [GroupedPrivilege.WRITE_DATA], ["root.plant.**"], True),
            "user anna",
        ),
        (
            commands.RevokeGrouped("watcher", True, [GroupedPrivilege.WRITE_DATA], ["root.**"]),
            "role watcher",
        ),
        (commands.ExtendTemplate("pump", [("on", "BOOLEAN", "RLE", "LZ4")]), "template pump"),
        (commands.AssignTemplate("pump", "root.plant.pumps", False), "template path root.plant.pumps"),
        (commands.SetTtl("root.fleet", 1), "database root.fleet"),
        (commands.UnsetPathTtl("root.plant.keep"), "TTL rule root.plant.keep"),
        (commands.DropMqttRule("plugs", False), "MQTT rule plugs"),
        (commands.SetReceiverOptions("shift", ReceiverOptions()), "receiver shift"),
        (commands.AcceptLinkGaps("center"), "link center"),
        (commands.DecideDeletes("north", False, 90), "site north"),
        (commands.DropContinuousQuery("a"), "continuous query a"),
        (commands.ChangeTables.of(changes.DropTable("plant", table="tree")), "table plant.tree"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_restore_verification_names_the_item_that_differs(command: commands.Command, difference: str) -> None:
    source, target = populated(), new_cluster()
    restore(source, target)
    assert portable.differences(source.export(), target.export()) == []
    apply(target, command)
    assert portable.differences(source.export(), target.export()) == [difference]


def test_restore_keeps_the_administrator_name_and_existing_accounts() -> None:
    source, target = populated(), new_cluster("admin")
    apply(target, commands.CreateUser("monitor", "own"))
    restore(source, target)
    assert {user: target.auth.password_of(user) for user in target.auth.users()} == {
        "admin": "changed",
        "anna": "hash",
        "ben": source.auth.password_of("ben"),
        "monitor": "own",
    }
    assert [query.user for query in target.continuous.all()] == ["anna", "admin"]
    assert portable.differences(source.export(), target.export()) == []


def refusal(state: MetaState, command: commands.Command) -> str:
    error = state.apply(state.applied + 1, encode(command, NO_REQUEST)).error
    assert error is not None
    return error.message


def test_restore_retry_supersedes_the_earlier_attempt_of_the_same_backup() -> None:
    target = new_cluster()
    first = restore(populated(), target)
    target = MetaState.load(target.dump())
    assert target.restoring
    assert "another backup" in refusal(target, commands.BeginRestore("other"))
    second = begin(target)
    assert (list(target.ttl_rules), [group.ttl_ms for group in target.databases()]) == ([], [None, None])
    assert "superseded" in refusal(target, commands.FinishRestore(first))
    apply(target, commands.FinishRestore(second))
    assert not target.restoring
    assert "restore into a new cluster" in refusal(target, commands.BeginRestore("backup"))


def test_dropping_all_databases_abandons_a_restore() -> None:
    target = new_cluster()
    restore(populated(), target)
    states = []
    apply(target, commands.DropDatabases(DATABASES))
    apply(target, commands.ChangeTables.of(changes.DropDatabase("plant")))
    for group in target.databases(dropping=True, hidden=True):
        apply(target, commands.FinishDrop(group.id))
        states.append(target.restoring)
    assert states == [True] * 6 + [False]


@pytest.mark.parametrize(
    "items", [{"unknown": {}}, {"user": {"anna": {}}}, {"database": {"root.missing": {"ttl_ms": 1}}}, {"role": 5}]
)
def test_malformed_restore_items_are_rejected_without_effect(items: dict[str, Any]) -> None:
    target = new_cluster()
    attempt = restore(populated(), target)
    before = leaves(target)
    assert "cannot restore" in refusal(target, commands.RestoreItems(attempt, items))
    assert leaves(target) == before


def test_a_batch_of_users_leaves_the_earlier_ones_unconverted(monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = populated(), new_cluster()
    attempt = restore(source, target)
    apply(source, commands.CreateUsers([("d1", "01")], "watcher"))
    monkeypatch.setattr(AuthState, "load", load := Mock(wraps=AuthState.load))
    apply(target, commands.RestoreItems(attempt, {"user": {"d1": source.export()["user"]["d1"]}}))
    assert {user[0] for user in load.call_args.args[0]["users"]} == {"d1", "root"}
    assert leaves(target) == leaves(source)
