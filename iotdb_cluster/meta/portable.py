"""The part of the meta state that a restore carries from one cluster to another.

`export` turns it into JSON items, `install` writes items into a state, and `differences` compares two exports. Restore
and its verification use nothing else, so they cover the same fields. A test fails for any field of the meta state that
neither survives this round trip nor is listed in `CLUSTER_SPECIFIC`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta.continuous import ContinuousQueries, ContinuousQuery
from iotdb_cluster.meta.links import Links
from iotdb_cluster.meta.mqtt_rules import MqttRules
from iotdb_cluster.meta.receivers import Receivers
from iotdb_cluster.meta.screens import Screens
from iotdb_cluster.meta.sites import Sites
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.templates import TemplateRegistry
from iotdb_cluster.meta.ttls import TtlRules
from iotdb_cluster.meta.uptime import Uptime

type Items = Mapping[str, Mapping[str, Any]]  # section -> name -> JSON value

# Sections in the order of installation: an item refers only to earlier sections.
ACCOUNTS = ("administrator", "role", "user", "screen")
TABLES = ("table privileges", "table database", "table", "tag grants", "grantors")  # before the rows of tables
DEFINITIONS = (
    "template",
    "template path",
    "database",
    "TTL rule",
    "continuous query",
    "MQTT rule",
    "site",
    "link",
    "receiver",
    "uptime",
)

CLUSTER_SPECIFIC = {
    "MetaState._applied": "a position in this cluster's log",
    "MetaState._decided": "a position in this cluster's log",
    "MetaState.mqtt_records": "connected clients change them, so a restore copies them without verifying them",
    "MetaState.cluster": "nodes, groups, slots, level and the settings fixed at bootstrap",
    "MetaState._window": "request ids of this cluster's nodes",
    "MetaState._outcomes": "results of those requests",
    "MetaState._read_only": "an operating mode, often set only while the backup is taken",
    "MetaState._restore": "a cluster cannot be backed up while a restore is incomplete",
    "MetaState.grace": "counts this cluster's running time; restored TTLs start a grace period of their own",
    "MetaState.backups": "vouches for the log positions in this cluster's snapshots",
    "MetaState.backup_schedule": "a restore copies it, paused, unless the target has a schedule of its own",
    "MetaState.partial_restores": "their data is incomplete",
    "MetaState.pending_erasure": "concerns the files of this cluster's nodes",
    "MetaState.undo": "refers to copies on this cluster's nodes, and to data that backups leave out",
    "TableCatalog.revivable_ids": "an index of that",
    "MetaState.access_history": "serves only those records",
    "AuthState.before_change": "is set only while a command is applied",
    "DatabaseRegistry._set_aside": "dropped databases are not backed up",
    "DatabaseRecord.is_set_aside": "dropped databases are not backed up",
    "DatabaseRecord.hashed_path": "a restore sets it only if it keeps the backup's buckets",
    "DatabaseRecord.staged": "staged databases are not backed up",
    "AuthState.administrator": "the name is configuration; the password is restored",
    "Grantors._by_grantor": "an index",
    "AuthState._changed_users": "tells this node which sessions to check",
    "DatabaseRegistry._by_id": "an index by id",
    "DatabaseRegistry._sorted": "a cache",
    "DatabaseRecord.id": "a position in this cluster's log",
    "DatabaseRecord.changed": "a position in this cluster's log",
    "DatabaseRecord.dropping": "databases that are being dropped are not restored",
    "TableCatalog._last_id": "at least the highest id of a restored table; no data of dropped tables is restored",
    "MqttRules.topics": "an index by topic",
    "ContinuousQuery.id": "a position in this cluster's log",
    "Link.id": "a position in this cluster's log",
    "TableCopy.revivals": "a restored link compares all rows anyway",
    **dict.fromkeys(
        ("TableCopy.merged_columns", "TableCopy.merged_tables", "LinkedTable.replacements", "SiteTable.earlier"),
        "the breaks before a restore are final",
    ),
    "Link.password": "a restored copy of a cluster must not start sending",
    "Screen.is_paused": "a restored link of a screen is paused",
    "Link.pause": "a restored link is paused",
    **dict.fromkeys(
        ("Link.identity", "Link.accepted", "Link.offered", "Link.last_older_table"),
        "a restored edge connects as a new one",
    ),
    "Receiver.url": "a restored copy of a cluster must not start sending",
    **dict.fromkeys(
        ("Receiver.failing_since_ms", "Receiver.error", "Receiver.problems", "Receiver.problems_ms", "Receiver.alerts"),
        "they describe this cluster's messages",
    ),
    **dict.fromkeys(("Site.connection", "Site.history"), "a restored center may lack rows that it had acknowledged"),
}


@dataclass(frozen=True, slots=True)
class PortableMetadata:
    """The portable parts of a meta state. `database_ttls` maps every database to its effective TTL in ms."""

    auth: AuthState
    templates: TemplateRegistry
    database_ttls: Mapping[str, int | None]
    ttl_rules: TtlRules
    continuous: ContinuousQueries
    tables: TableCatalog
    mqtt_rules: MqttRules
    screens: Screens
    links: Links
    sites: Sites
    receivers: Receivers
    uptime: Uptime


def export(parts: PortableMetadata) -> dict[str, dict[str, Any]]:
    """Export the portable metadata as JSON items by section and name, independent of the cluster."""
    templates, template_paths = parts.templates.dump()
    administrator = parts.auth.administrator
    return {
        **_export_accounts(parts.auth),
        **export_tables(parts.tables),
        "template": {name: [aligned, columns] for name, aligned, columns in templates},
        "template path": dict(template_paths),
        "database": {path: {"ttl_ms": ttl_ms} for path, ttl_ms in parts.database_ttls.items()},
        "TTL rule": dict(parts.ttl_rules),
        "continuous query": {query.name: _export_query(query, administrator) for query in parts.continuous.all()},
        "MQTT rule": {rule["name"]: rule for rule in parts.mqtt_rules.dump()},
        "screen": _by_screen(parts.screens.for_backup()),
        "site": {site["name"]: site for site in parts.sites.for_backup().dump()},
        "link": {link["name"]: link | {"id": 0} for link in parts.links.for_backup().dump()},
        "receiver": {receiver["name"]: receiver for receiver in parts.receivers.for_backup().dump()},
        "uptime": {"record": msgspec.json.decode(msgspec.json.encode(parts.uptime))} if parts.uptime.seen_ms else {},
    }


def export_tables(catalog: TableCatalog) -> dict[str, dict[str, Any]]:
    """Export the sections that define databases of the table model, tables and views."""
    dumped = catalog.dump()
    return {
        "table database": {database[0]: database for database in dumped["databases"]},
        "table": {f"{table[0]}.{table[1]}": table for table in dumped["tables"]},
    }


def _export_accounts(auth: AuthState) -> dict[str, dict[str, Any]]:
    dumped = auth.dump()
    user_grants, role_grants = map(dict, dumped.get("later", ((), ())))
    users = {
        name: {"password": password, "grants_0_12": grants, "grants": user_grants.get(name, []), "roles": roles}
        for name, password, grants, roles in dumped["users"]
    }
    for name, secrets in dumped.get("secrets", {}).items():
        users[name]["secrets"] = list(map(list, secrets))
    roles = {name: {"grants_0_12": grants, "grants": role_grants.get(name, [])} for name, grants in dumped["roles"]}
    account = users.pop(auth.administrator)
    return {
        "administrator": {"account": account},
        "role": roles,
        "user": users,
        "table privileges": _by_holder(dumped.get("tables", ())),
        "tag grants": _by_holder(dumped.get("tag_grants", ())),
        "grantors": _by_holder(dumped.get("grantors", ())),
    }


def _by_screen(screens: Iterable[dict[str, Any]]) -> dict[str, Any]:
    return {f"{item['name']!r} of {item['user']!r}": item for item in screens}


def _by_holder(grants: Iterable[Any]) -> dict[str, Any]:
    return {f"{'role' if holder[0] else 'user'} {holder[1]}": holder for holder in grants}


def _export_query(query: ContinuousQuery, administrator: str) -> dict[str, Any]:
    """Return the query's fields; the owner is None for the administrator, whose name depends on the cluster."""
    fields = asdict(query)
    del fields["id"]
    return {**fields, "user": None if query.user == administrator else query.user}


def install(parts: PortableMetadata, items: Items, index: int) -> PortableMetadata:
    """Return `parts` with these items added, replacing items of the same name; `index` is the log position.

    Raises CallerError if an item is malformed or refers to something that does not exist.
    """
    try:
        # A fleet is restored in many entries, none of which may convert all the users before it.
        merged = export(replace(parts, auth=parts.auth.without_users()))
        replaced = [(kind == "role", name) for kind in ("user", "role") for name in items.get(kind, ())]
        for key in _by_holder(replaced):
            merged["grantors"].pop(key, None)
        merged["screen"] = _by_screen(parts.screens.dump())  # the cluster's own links are not paused
        for section, named in items.items():
            merged[section].update(named)
        if unknown := merged["database"].keys() - parts.database_ttls.keys():
            raise KeyError(min(unknown))
        templates = [[name, *template] for name, template in merged["template"].items()]
        return PortableMetadata(
            _load_accounts(merged, parts.auth),
            TemplateRegistry.load([templates, merged["template path"]]),
            {path: database["ttl_ms"] for path, database in merged["database"].items()},
            TtlRules.load(merged["TTL rule"].items()),
            _load_queries(merged["continuous query"], parts, index),
            TableCatalog.load(merged["table database"].values(), merged["table"].values(), parts.tables.last_id),
            MqttRules(merged["MQTT rule"].values()),
            Screens(merged["screen"].values()),
            _load_links(merged["link"], parts, index),
            Sites(merged["site"].values()),
            _load_receivers(items.get("receiver", {}), parts.receivers, replaced),
            msgspec.convert(merged["uptime"].get("record", {}), Uptime),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise CallerError(Status.METADATA_ERROR, f"cannot restore the backup's metadata: {error!r}") from None


def _load_accounts(items: Items, earlier: AuthState) -> AuthState:
    administrator = earlier.administrator
    users, roles = {**items["user"], administrator: items["administrator"]["account"]}, items["role"]
    for user in users.values():
        if unknown := set(user["roles"]) - roles.keys():
            raise KeyError(min(unknown))
    auth = AuthState.load(
        {
            "administrator": administrator,
            "users": [[name, user["password"], user["grants_0_12"], user["roles"]] for name, user in users.items()],
            "roles": [[name, role["grants_0_12"]] for name, role in roles.items()],
            "secrets": {name: user["secrets"] for name, user in users.items() if "secrets" in user},
            "tables": list(items["table privileges"].values()),
            "tag_grants": list(items["tag grants"].values()),
            "grantors": list(items["grantors"].values()),
            "later": [
                [[name, holder["grants"]] for name, holder in holders.items() if holder["grants"]]
                for holders in (users, roles)
            ],
        }
    )
    auth.keep_users_of(earlier)
    auth.forget_stale_grantors()
    return auth


def _load_receivers(items: Mapping[str, Any], earlier: Receivers, replaced: Iterable[tuple[bool, str]]) -> Receivers:
    """Add receivers to the earlier ones, whose grants do not pass to the accounts that replace their holders."""
    receivers = Receivers(({item["name"]: item for item in earlier.dump()} | dict(items)).values())
    for holder in replaced if earlier else ():
        receivers.revoke_all(holder)
    return receivers


def _load_queries(items: Mapping[str, Any], parts: PortableMetadata, index: int) -> ContinuousQueries:
    ids = {query.name: query.id for query in parts.continuous.all()}
    return ContinuousQueries.of(
        ContinuousQuery(**{**fields, "id": ids.get(name, index), "user": fields["user"] or parts.auth.administrator})
        for name, fields in items.items()
    )


def _load_links(items: Mapping[str, Any], parts: PortableMetadata, index: int) -> Links:
    ids = {link.name: link.id for link in parts.links.all()}
    if len(items.keys() - ids.keys()) > 1:
        raise ValueError("each link needs a log entry of its own, whose index becomes its id")
    return Links({**fields, "id": ids.get(name, index)} for name, fields in items.items())


def with_surplus_grants(expected: Items, actual: Items) -> list[tuple[str, str]]:
    """Return ("user" or "role", name) of the expected accounts that have a kind of table grants only in `actual`.

    `install` replaces each kind separately, so it would keep these.
    """
    sections = "table privileges", "tag grants"
    holders = {holder for section in sections for holder in actual[section].keys() - expected[section].keys()}
    parts = (holder.partition(" ") for holder in sorted(holders))
    return [(kind, name) for kind, _, name in parts if name in expected[kind]]


def differences(expected: Items, actual: Items) -> list[str]:
    """Name the items of `expected` that are missing or different in `actual`, and any surplus privileges."""
    return [f"privileges of {kind} {name}" for kind, name in with_surplus_grants(expected, actual)] + [
        f"{section} {name}"
        for section, named in expected.items()
        for name, value in named.items()
        if name not in actual[section] or actual[section][name] != value
    ]
