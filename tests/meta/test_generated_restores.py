"""Generated meta states survive a full restore, and dropped users lose exactly what they owned."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.backup.restore import metadata
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.meta import MetaState, commands, portable
from iotdb_cluster.meta.command_codec import encode
from iotdb_cluster.meta.levels import LEVEL
from iotdb_cluster.meta.mqtt_records import KEY_BYTES, VALUE_BYTES, RecordChange, RecordKind
from iotdb_cluster.meta.partial_restores import RestoreSubject
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.tables import changes
from tests.meta.service_commands import ServiceCommands
from tests.support.meta_model import apply, bootstrap
from tests.support.stub_nodes import simulate

USERS = "anna", "bert"
SEEDS = range(6)


def new_state() -> MetaState:
    state = MetaState()
    state.apply(1, bootstrap(level=LEVEL)).unwrap()
    return state


def generated_state(seed: int) -> MetaState:
    state = new_state()
    draws = ServiceCommands(f"restore-{seed}", state, LEVEL)
    apply(state, commands.ChangeTables.of(changes.CreateDatabase("d", 7)))
    apply(state, commands.CreateRole("fleet"))
    for user in USERS:
        apply(state, commands.CreateUser(user, draws.password()))
    for drawn in draws.entries("names+views,tree+registries+expiry,views+sites+links", 60):
        command = commands.ChangeTables.of(drawn) if isinstance(drawn, changes.CatalogChange) else drawn
        state.apply(state.applied + 1, encode(command, NO_REQUEST))
    return state


class Replica:
    """A meta replica that commits at once."""

    def __init__(self) -> None:
        self.state = new_state()

    async def propose(self, command: commands.Command, _: object) -> Any:
        return apply(self.state, command)

    async def barrier(self, _: object) -> None: ...

    settle = barrier


def owners(state: MetaState) -> Iterator[tuple[str, str | None]]:
    yield from ((query.name, query.user) for query in state.continuous.all())
    for table in state.tables.all_tables():
        if definition := table.derivation or table.query:
            yield table.full_name, definition.owner


@pytest.mark.parametrize("without_ttl", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_restore_installs_every_item_even_if_it_is_repeated(
    seed: int, without_ttl: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "BATCH_BYTES", 1 if seed % 2 else 10**6)
    backup, replica = MetaState.load(generated_state(seed).dump(for_backup=True)), Replica()
    paths = [database.path for database in backup.databases(hidden=True)]

    async def main() -> None:
        for _ in range(2):
            node = SimpleNamespace(meta=replica, deadline=float)
            restore = metadata.MetadataRestore(node, backup, list(backup.tables.all_tables()), without_ttl=without_ttl)
            await restore.begin("backup")
            for path in paths:
                await restore.create_database(path, f"{path}_old")
            await restore.install_definitions()
            assert await restore.differences() == []
        await restore.finish()

    simulate(main())
    state = replica.state
    assert not state.restoring
    assert {item.path: item.hashed_path for item in state.databases(hidden=True)} == {p: f"{p}_old" for p in paths}
    if without_ttl:
        holders = (*state.databases(hidden=True), *state.tables.databases(), *state.tables.all_tables())
        assert {state.effective_ttl(item.ttl_ms) for item in holders} | set(dict(state.ttl_rules).values()) == {None}
        assert state.export().keys() == backup.export().keys()
        assert state.export()["table"].keys() == backup.export()["table"].keys()
    else:
        assert state.export() == backup.export()


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_each_missing_or_altered_item_is_a_difference(seed: int) -> None:
    items = generated_state(seed).export()
    for section, name in ((section, name) for section, named in items.items() for name in named):
        others = {key: value for key, value in items[section].items() if key != name}
        for named in (others, others | {name: "altered"}):
            assert portable.differences(items, items | {section: named}) == [f"{section} {name}"]


@pytest.mark.parametrize("user", USERS)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_dropped_user_loses_only_its_own_definitions(seed: int, user: str) -> None:
    state = generated_state(seed)
    expected = [(name, NO_OWNER if owner == user else owner) for name, owner in owners(state)]
    apply(state, commands.DropUser(user))
    assert list(owners(state)) == expected
    apply(state, commands.CreateUsers([(user, "aa")], "fleet"))
    assert list(owners(state)) == expected


@pytest.mark.parametrize("has_restore", [False, True])
@pytest.mark.parametrize("has_table", [False, True])
@pytest.mark.parametrize("has_tree", [False, True])
def test_a_full_restore_names_the_obstacle_that_users_cannot_see_only_if_it_is_the_last(
    has_tree: bool, has_table: bool, has_restore: bool
) -> None:
    state = new_state()
    apply(state, commands.ChangeTables.of(changes.CreateDatabase("d")))
    for is_wanted, command in (
        (has_tree, commands.CreateDatabase("root.a")),
        (has_table, commands.ChangeTables.of(changes.CreateTable("d", "t", ()))),
        (has_restore, commands.BeginPartialRestore(RestoreSubject("other", "d", "u", ""), "")),
    ):
        if is_wanted:
            apply(state, command)
    if has_tree or has_table or has_restore:
        with pytest.raises(CallerError, match="already has" if has_tree or has_table else "first discard it"):
            apply(state, commands.BeginRestore("backup"))
    else:
        apply(state, commands.BeginRestore("backup"))
    assert state.restoring == (not (has_tree or has_table or has_restore))


def damaged_items(items: portable.Items) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield sections with one item that is malformed, or that refers to something unknown."""
    for section in ("user", "role", "table database", "table", "template", "continuous query", "MQTT rule", "site"):
        yield section, {"new": 7}
    yield "user", {"new": items["user"]["anna"] | {"roles": ["unknown"]}}
    yield "database", {"root.unknown": {"ttl_ms": 1}}
    yield "link", {name: next(iter(items["link"].values())) | {"name": name} for name in ("one", "two")}


def test_a_damaged_item_is_refused_and_changes_nothing() -> None:
    state = new_state()
    attempt = apply(state, commands.BeginRestore("backup"))["attempt"]
    before = state.export()
    for section, named in damaged_items(generated_state(0).export()):
        with pytest.raises(CallerError, match="cannot restore the backup's metadata"):
            apply(state, commands.RestoreItems(attempt, {"role": before["role"], section: named}))
        assert state.export() == before


@pytest.mark.parametrize("account", ["aa", "bb"])
def test_mqtt_records_outlast_a_restore_only_if_their_account_does(account: str) -> None:
    backup, state = new_state(), new_state()
    apply(backup, commands.CreateUser("anna", f"scrypt$1$1${account}$old"))
    for user in USERS:
        apply(state, commands.CreateUser(user, "scrypt$1$1$aa$new"))
        sizes = {kind: state.mqtt_records[kind].key_bytes for kind in RecordKind}
        records = (
            RecordChange(kind, user, bytes(size), bytes(KEY_BYTES + VALUE_BYTES - size), "aa")
            for kind, size in sizes.items()
        )
        apply(state, commands.ChangeMqttRecords(tuple(records)))
    attempt = apply(state, commands.BeginRestore("backup"))["attempt"]
    apply(state, commands.RestoreItems(attempt, {"user": backup.export()["user"]}))
    kept = list(USERS) if account == "aa" else ["bert"]
    assert [state.mqtt_records[kind].users() for kind in RecordKind] == [kept] * len(RecordKind)
