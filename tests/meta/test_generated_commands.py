"""Generated logs under tiny limits keep the invariants of the meta state, and have their recorded outcomes."""

from typing import Any

import msgspec
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.command_codec import encode
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from tests.meta.generated_logs import Recording, replaced
from tests.meta.membership_commands import SLOTS
from tests.meta.service_commands import PATHS, ServiceCommands
from tests.support.meta_model import apply, bootstrap

LIMITS = {
    "partition.table": {"SLOTS": SLOTS},
    "partition.slots.SlotMap": {"schema_slot_of": lambda _, path: sum(path.encode()) % SLOTS},
    "meta.changes": {"SLOTS": SLOTS},
    "meta.groups": {"SLOTS": SLOTS},
    "meta.losses": {"LOSSES_KEPT_MAX": 2, "RUNS_SHOWN_MAX": 2},
    "meta.members": {"PATHS_SHOWN_MAX": 1},
    "meta.table_columns": {"TABLE_COLUMNS_MAX": 5, "TABLE_TAGS_MAX": 2}
    | {"TABLE_NAME_CHARS_MAX": 4, "TABLE_COMMENT_CHARS_MAX": 2},
    "meta.table_catalog": {"TABLES_MAX": 6, "TABLE_COLUMNS_MAX": 5, "MATERIALIZED_VIEWS_MAX": 2}
    | {"TABLE_NAME_CHARS_MAX": 4, "DATABASE_SPELLINGS_MAX": 2, "EARLIER_LABELS_MAX": 2},
    "meta.saved_queries": {"SAVED_QUERIES_MAX": 3, "VIEW_DEPTH_MAX": 2},
    "meta.derived_tables": {"EXPIRED_PATHS_MAX": 2, "MISSED_RANGES_MAX": 2},
    "meta.links": {"LINKS_MAX": 2, "DROPPED_TABLES_MAX": 1, "GAPS_MAX": 2},
    "meta.sites": {"SITES_MAX": 2, "SITE_TABLES_MAX": 2, "FORMER_IDENTITIES_MAX": 2},
    "meta.grace": {"HOLDS_MAX": 2, "POLICY_RULES_MAX": 1},
    "meta.ttls": {"TTL_RULES_MAX": 4},
    "meta.templates": {"TEMPLATES_MAX": 2, "TEMPLATE_COLUMNS_MAX": 2},
    "meta.mqtt_rules": {"RULES_MAX": 2},
    "meta.backups": {"RECORDED_BACKUPS_MAX": 2},
    "meta.partial_restores": {"PARTIAL_RESTORES_MAX": 2},
}
TIGHTER_LIMITS = {  # for every fourth log
    "meta.table_catalog": {"TABLES_MAX": 2, "TABLE_COLUMNS_MAX": 3},
    "meta.table_columns": {"TABLE_COLUMNS_MAX": 3},
    "meta.saved_queries": {"SAVED_QUERIES_MAX": 1},
    "meta.sites": {"SITES_MAX": 1, "SITE_TABLES_MAX": 1},
}
# The phases of each kind of log, the length of a phase, and the cluster levels, each of which gets two logs.
LOGS = {
    "membership": (100, [4, 5, 6, 10] * 5),
    "names+tree+sites+links+accounts+restores,departures+restores": (70, [10] * 4),
    "tree+expiry+accounts,registrations+expiry": (60, [7] * 2),
    "names+alterations+lines+accounts": (200, [5, 9, 10, 10, 10]),
    "names+alterations+views+accounts": (200, [10, 11, 11, 10, 11, 11]),
    "names+links": (200, [10, 11, 11]),
    "names,sites,sites,names+sites+accounts": (50, [8, 10, 10, 10, 10]),
    "tree+expiry": (150, [5, 10, 10, 10, 10]),
    "tree+registries+accounts": (200, [10] * 2),
    "names+lines+views,names+restores": (80, [10] * 3),
    "names+links,names+links+restores": (100, [10] * 3),
    "tree+registries+expiry+restores": (200, [10]),
    "full_restores,tree+names+links+full_restores,tree+full_restores": (25, [9, 10, 10, 10]),
}


def content(state: MetaState) -> bytes:
    """Return a snapshot without its log index and checksum."""
    return state.dump().partition(b'"applied":')[2].partition(b",")[2]


def check_slots(state: MetaState, earlier: MetaState) -> None:
    for slot in range(SLOTS):
        (owner, epoch), (old_owner, old_epoch) = state.table.owner(slot), earlier.table.owner(slot)
        assert state.group(owner) is not None
        assert epoch >= old_epoch + (owner != old_owner)
    replicas = [replica for group in state.groups for replica in group.replicas]
    assert len({replica.id for replica in replicas}) == len(replicas)
    assert all(state.node(replica.node) and not earlier.is_removed_replica(replica.id) for replica in replicas)
    assert all(state.is_removed_node(node.id) == (state.node(node.id) is None) for node in earlier.nodes)
    if (state.nodes, state.groups, state.moves) != (earlier.nodes, earlier.groups, earlier.moves):
        assert state.members_changed > earlier.applied


def check_tables(state: MetaState, earlier: MetaState) -> None:
    """Check that exactly the stored tables have a database, and that an id always means the same table or column."""
    tables = {table.id: table for table in state.tables.all_tables()}
    storage = [item for item in state.databases(hidden=True) if state.table_storage(item.path) and not item.staged]
    expected_ttls = {table.storage_path: table.ttl_ms for table in tables.values() if table.has_storage}
    assert {item.path: state.effective_ttl(item.ttl_ms) for item in storage} == expected_ttls
    for old in earlier.tables.all_tables():
        if new := tables.get(old.id):
            assert [state.tables.current(old)] == [new] == state.tables.stored_at(old.storage_path)
            assert all(column_id >= old.next_column_id for column_id in new.column_ids - old.column_ids)
        else:
            with pytest.raises(CallerError, match="was dropped"):
                state.tables.current(old)
    for table in tables.values():
        readers: list[Table] = []
        for _ in tables:
            ids = {table.id, *(reader.id for reader in readers)}
            readers = [view for view in tables.values() if view.source_ids & ids]
        expected_ids = sorted(view.id for view in readers if view.query)
        assert sorted(view.id for view in state.tables.saved_queries_over(table)) == expected_ids


def lookups(state: MetaState) -> list[Any]:
    """Return the results of the look-ups that use an index or derive a fact."""
    tables = state.tables
    return [
        [(tables.stored_name("d", name), state.sites.receives("d", name)) for name in "aAbc"],
        [state.links.sends(tables, table) for table in tables.all_tables()],
        state.level > 10 and [state.links.site_tags(tables, database, name) for database in "de" for name in "ade"],
        [(bool(state.database_of(path)), bool(state.live_database_of(path)), state.is_staged(path)) for path in PATHS],
        [(state.is_excluded(node), state.is_removed_node(node), state.is_removed_replica(node)) for node in range(8)],
        [state.is_removed_replica(commands.DATA_REPLICAS_FROM + number) for number in range(12)],
        [state.grace.is_due(ran_ms, 4) for ran_ms in range(5)],
        state.excludes_writers,
    ]


def run(name: str) -> list[bytes]:
    subjects, level, seed = name.split("-")
    state = MetaState()
    draws = ServiceCommands(name, state, int(level))
    lines = []
    with replaced(LIMITS), replaced(TIGHTER_LIMITS if int(seed) % 4 == 3 else {}):
        is_upgrading = subjects == "membership" or "registrations" in subjects
        settings = {"replication": 1 + int(seed) % 3} | ({"timestamp_precision": "us"} if seed == "1" else {})
        state.apply(1, bootstrap(draws.randint(2, 4), int(level) - is_upgrading, **settings))
        apply(state, commands.ChangeTables.of(changes.CreateDatabase("d", 7)))
        apply(state, commands.CreateRole("fleet"))
        for user in ("anna", "bert"):
            apply(state, commands.CreateUser(user, draws.password()))
        before, earlier, restarted = content(state), MetaState.load(state.dump()), MetaState.load(state.dump())

        for index, drawn in enumerate(draws.entries(subjects, LOGS[subjects][0]), state.applied + 1):
            command = commands.ChangeTables.of(drawn) if isinstance(drawn, changes.CatalogChange) else drawn
            payload = encode(command, NO_REQUEST)
            result = state.apply(index, payload)
            assert repr(restarted.apply(index, payload)) == repr(result), command
            after = content(state)
            if result.error or (isinstance(command, commands.ChangeTables) and result.value):
                # A refused UNSET TTL still counts as the last change of its database.
                assert after == before or isinstance(command, commands.UnsetPathTtl), command
            error = result.error and (result.error.code, result.error.message)
            lines.append(payload + msgspec.json.encode([result.value, error], order="sorted") + after)
            before = after

            if index % 20 == 0:
                facts = lookups(state)
                assert (content(restarted), lookups(restarted)) == (after, facts)
                check_slots(state, earlier)
                check_tables(state, earlier)
                earlier.reconcile_backup(state)  # as for a backup that was copied during the last entries
                sent_names = list(state.links.names_to_restore(earlier.links, earlier.tables.all_tables()))
                lines.append(msgspec.json.encode([facts, sent_names]) + content(earlier))
                earlier, restarted = restarted, MetaState.load(state.dump())
    return lines


NAMES = [f"{kind}-{level}-{seed}" for kind, (_, levels) in LOGS.items() for seed, level in enumerate(levels * 2)]
RECORDING = Recording(__file__, NAMES, run)


@pytest.mark.parametrize("name", NAMES)
def test_log_keeps_the_invariants_and_has_its_recorded_outcomes(name: str) -> None:
    RECORDING.check(name)


if __name__ == "__main__":
    RECORDING.main()
