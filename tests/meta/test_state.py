"""The state machine of the meta group."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.auth import Privilege
from iotdb_cluster.common import packing
from iotdb_cluster.common.errors import CallerError, CorruptData, InvariantViolation, OutcomeUnknown, Status
from iotdb_cluster.common.limits import INT64_MAX, SLOTS
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.meta import META_GROUP, META_VOTERS_MAX, UNIT_KEY, MetaState, commands, mark_ttl_active
from iotdb_cluster.meta.command_codec import encode
from iotdb_cluster.meta.members import RegistrationRefusal
from iotdb_cluster.meta.records import Replica
from iotdb_cluster.schema import PathPattern
from tests.support.meta_model import Meta, address, bootstrap


@pytest.fixture
def meta() -> Meta:
    meta = Meta()
    meta.entry(bootstrap()).unwrap()
    return meta


def test_legacy_ttl_in_a_microsecond_cluster_is_inactive_until_set_again() -> None:
    """A TTL that release 0.1 stored in a microsecond cluster is inactive until it is set again.

    Release 0.1 treated microsecond timestamps as milliseconds, and its clusters store no interval unit.
    """
    meta, hour = MetaState(), 3_600_000
    meta.cluster.settings = {"timestamp_precision": "us"}
    assert (meta.ttl_as_set(hour), meta.effective_ttl(hour)) == (hour, None)
    assert meta.ttl_as_set(mark_ttl_active(hour)) == meta.effective_ttl(mark_ttl_active(hour)) == hour
    assert meta.effective_ttl(mark_ttl_active(INT64_MAX)) == mark_ttl_active(0) - 1
    for settings_ in ({"timestamp_precision": "ms"}, {"timestamp_precision": "us", UNIT_KEY: "us"}):
        meta.cluster.settings = settings_
        assert meta.ttl_as_set(INT64_MAX) == meta.effective_ttl(INT64_MAX) == INT64_MAX
    assert meta.ttl_as_set(None) is None


# --- bootstrap and members --------------------------------------------------------------------------------------------


def test_bootstrap_creates_nodes_groups_and_an_even_slot_table(meta: Meta) -> None:
    state = meta.state
    assert state.bootstrapped
    assert [node.id for node in state.nodes] == [1, 2, 3]
    assert state.meta_group is not None
    assert state.meta_group.replicas == (Replica(1, 1), Replica(2, 2), Replica(3, 3))
    assert [(group.id, group.header, group.generation, group.nodes) for group in state.groups] == [
        (1, 1, 1, (1, 2, 3)),
        (2, 2, 1, (2, 3, 1)),
        (3, 3, 1, (3, 1, 2)),
    ]
    replicas = [replica.id for group in (state.meta_group, *state.groups) for replica in group.replicas]
    assert len(set(replicas)) == len(replicas) == 12
    group, epoch = state.owner_of_slot(SLOTS - 1)
    assert (group.id, epoch) == (3, 1)
    assert state.table.counts() == {1: 3_334, 2: 3_333, 3: 3_333}
    assert state.settings["cluster_name"] == "c"
    assert (state.replication, state.partition_interval, state.level) == (3, 604_800_000, 1)
    assert state.auth.password_of("root") == "hash"
    assert state.group(META_GROUP) is state.meta_group
    assert state.cluster.ring.nodes == (1, 2, 3)


def test_groups_include_all_nodes_if_there_are_fewer_nodes_than_replicas() -> None:
    meta = Meta()
    meta.entry(bootstrap(2)).unwrap()
    assert [group.nodes for group in meta.state.groups] == [(1, 2), (2, 1)]


def test_meta_group_members_beyond_seven_are_learners() -> None:
    meta = Meta()
    meta.entry(bootstrap(9)).unwrap()
    group = meta.state.meta_group
    assert group is not None
    assert len(group.voters) == META_VOTERS_MAX
    assert len(group.replicas) == 9


def test_second_bootstrap_does_not_change_the_cluster(meta: Meta) -> None:
    before = meta.state.dump()
    assert meta.entry(bootstrap()).error is None
    result = meta.entry(bootstrap(cluster_name="other"))
    assert result.error is not None
    assert result.error.message == "the cluster c already exists"
    after = MetaState.load(meta.state.dump())
    assert after.settings["cluster_name"] == "c"
    assert MetaState.load(before).groups == after.groups


@pytest.mark.parametrize("changed", [{"replication": 0}, {"cluster_name": 3}, {"partition_interval_ms": None}])
def test_bootstrap_rejects_invalid_settings(changed: dict[str, Any]) -> None:
    meta = Meta()
    assert meta.entry(bootstrap(**changed)).error is not None
    assert not meta.state.bootstrapped
    with pytest.raises(InvariantViolation):
        meta.state.owner_of_slot(0)


def test_cluster_level_rises_when_all_nodes_support_it(meta: Meta) -> None:
    for node in (1, 2):
        assert meta.do(commands.RegisterNode, node, 70 + node, 1, address(node), 2) == {"level": 1}
    assert meta.do(commands.RegisterNode, 3, 73, 1, address(3), 3) == {"level": 2}
    assert meta.state.level == 2
    assert meta.do(commands.RegisterNode, 1, 71, 2, address(1), 3) == {"level": 2}
    node = meta.state.node(1)
    assert node is not None
    assert (node.incarnation, node.start, node.level, node.registered) == (71, 2, 3, True)
    text = "the cluster is at level 2, node 2 only supports level 1: upgrade it"
    meta.refused(504, text, commands.RegisterNode, 2, 72, 2, address(2), 1)


@pytest.mark.parametrize(
    ("cluster_level", "full_restart", "expected"),
    # Release 0.4.0 wrote 1, 0.5.0 wrote 6, and 0.6.0 writes 7.
    [(4, 1, 8), (5, 1, 5), (4, 6, 8), (5, 6, 8), (6, 6, 6), (6, 7, 8), (7, 7, 7), (5, 0, 5)],
)
def test_a_full_restart_replays_with_the_threshold_of_the_release_that_wrote_it(
    meta: Meta, cluster_level: int, full_restart: int, expected: int
) -> None:
    for node in (1, 2, 3):
        meta.do(commands.RegisterNode, node, 70 + node, 1, address(node), cluster_level)
    register = partial(commands.RegisterNode, full_restart=full_restart)
    assert meta.do(register, 1, 71, 2, address(1), 8) == {"level": expected}


@pytest.mark.parametrize(
    ("node", "incarnation", "start", "expected"),
    [
        (4, 74, 1, RegistrationRefusal.NOT_A_MEMBER),
        (3, 73, 1, RegistrationRefusal.EXCLUDED),
        (2, 72, 1, RegistrationRefusal.ADDRESS_TAKEN),
        (1, 71, 4, RegistrationRefusal.OUTDATED_START),
        (1, 99, 6, None),
    ],
)
def test_the_reason_for_a_refused_registration_is_recognized(
    meta: Meta, node: int, incarnation: int, start: int, expected: RegistrationRefusal | None
) -> None:
    meta.do(commands.RegisterNode, 1, 71, 5, address(1), 1)
    meta.do(commands.ForceGroup, META_GROUP, 2, [3], True)
    with pytest.raises(CallerError) as caught:
        meta.do(commands.RegisterNode, node, incarnation, start, address(1), 1)
    assert RegistrationRefusal.of(caught.value) is expected


def test_registration_with_a_wrong_identity_or_address_is_rejected(meta: Meta) -> None:
    meta.do(commands.RegisterNode, 1, 71, 5, address(1), 1)
    meta.refused(504, "node 4 is not a member of the cluster", commands.RegisterNode, 4, 1, 1, address(4), 1)
    meta.refused(
        504,
        "node 1 was registered with other data: if its disks were emptied, replace the node",
        commands.RegisterNode, 1, 99, 6, address(1), 1,
    )  # fmt: skip
    meta.refused(504, "node 1 reports start 4 after start 5", commands.RegisterNode, 1, 71, 4, address(1), 1)
    meta.refused(504, "node 2 already has the address 127.0.0.1:9005", commands.RegisterNode, 1, 71, 6, address(2), 1)
    moved = address(1)._replace(host="db1.example")
    meta.do(commands.RegisterNode, 1, 71, 6, moved, 1)
    node = meta.state.node(1)
    assert node is not None
    assert node.address == moved
    assert meta.state.members_changed == meta.state.applied


# --- databases --------------------------------------------------------------------------------------------------------


def test_databases_cannot_nest_and_are_found_by_path(meta: Meta) -> None:
    ln = meta.do(commands.CreateDatabase, "root.ln")["id"]
    assert ln == meta.state.applied
    meta.refused(300, "root.ln has already been set to storage group", commands.CreateDatabase, "root.ln")
    meta.refused(300, "root.ln has already been set to storage group", commands.CreateDatabase, "root.ln.wf01")
    meta.refused(315, "root is not a legal path", commands.CreateDatabase, "root")
    wf = meta.do(commands.CreateDatabase, "root.sgcc.wf")["id"]
    text = "some children of root.sgcc have already been set to storage group"
    meta.refused(300, text, commands.CreateDatabase, "root.sgcc")
    meta.do(commands.CreateDatabase, "root.sgcc.wf2")
    state = meta.state
    database = state.database_of("root.sgcc.wf.d1.s1")
    assert database is not None
    assert (database.id, database.path, database.ttl_ms, database.dropping) == (wf, "root.sgcc.wf", None, False)
    for path in ("root.ln", "root.ln.d", 'root.ln."a.b".s'):
        record = state.database_of(path)
        assert record is not None
        assert record.id == ln
    for path in ("root", "root.sgcc", "root.lnx.d", "root.sgcc.w"):
        assert state.database_of(path) is None
    paths = [group.path for group in state.databases()]
    assert paths == ["root.ln", "root.sgcc.wf", "root.sgcc.wf2"]
    assert [group.path for group in state.databases(PathPattern.parse("root.sgcc"))] == paths[1:]
    assert [group.path for group in state.databases(PathPattern.parse("root.*.wf"))] == paths[1:2]
    assert [group.path for group in state.databases_touched(PathPattern.parse("root.*.wf.d1"))] == paths[:2]
    assert state.database(wf) == database


def test_set_and_unset_ttl_apply_to_all_databases_below_a_path(meta: Meta) -> None:
    for path in ("root.a.x", "root.a.y", "root.b"):
        meta.do(commands.CreateDatabase, path)
    assert meta.do(commands.SetTtl, "root.a", 3_600_000) == {"paths": ["root.a.x", "root.a.y"]}
    assert meta.do(commands.SetTtl, "root.unknown", 1_000) == {"paths": []}
    assert [group.ttl_ms for group in meta.state.databases()] == [3_600_000, 3_600_000, None]
    assert meta.state.databases()[0].changed == meta.state.applied - 1
    meta.do(commands.SetTtl, "root.a.x", None)
    assert [group.ttl_ms for group in meta.state.databases()] == [None, 3_600_000, None]
    meta.refused(318, "TTL should not be negative: -1", commands.SetTtl, "root.a", -1)


def test_dropped_database_blocks_its_path_until_the_drop_finishes(meta: Meta) -> None:
    first = meta.do(commands.CreateDatabase, "root.a.x")["id"]
    second = meta.do(commands.CreateDatabase, "root.a.y")["id"]
    meta.do(commands.CreateDatabase, "root.b")
    text = "Path [root.unknown root.c] does not exist"
    meta.refused(304, text, commands.DropDatabases, ["root.b", "root.unknown", "root.c"])
    assert len(meta.state.databases()) == 3
    meta.refused(303, "the deletion of storage group root.a.x has not begun", commands.FinishDrop, first)
    dropped = meta.do(commands.DropDatabases, ["root.a", "root.a.x"])
    assert dropped == {"ids": [first, second], "paths": ["root.a.x", "root.a.y"]}
    assert [group.path for group in meta.state.databases()] == ["root.b"]
    assert len(meta.state.databases(dropping=True)) == 3
    record = meta.state.database_of("root.a.x.d")
    assert record is not None
    assert record.dropping
    for path in ("root.a", "root.a.x", "root.a.x.deeper"):
        text = "storage group root.a.x is being deleted, try again when the deletion is complete"
        meta.refused(317, text, commands.CreateDatabase, path)
    meta.do(commands.FinishDrop, first)
    meta.do(commands.FinishDrop, first)
    assert meta.state.database_of("root.a.x.d") is None
    again = meta.do(commands.CreateDatabase, "root.a.x")["id"]
    assert again > first
    # A second drop of the same database joins the first.
    assert meta.do(commands.DropDatabases, ["root.a.y"])["ids"] == [second]


# --- users ------------------------------------------------------------------------------------------------------------


def test_user_and_role_commands_update_the_auth_state(meta: Meta) -> None:
    meta.do(commands.CreateUser, "ln_user", "h1")
    meta.refused(411, "User ln_user already exists", commands.CreateUser, "ln_user", "h2")
    meta.do(commands.CreateRole, "reader")
    meta.do(commands.GrantRolePrivileges, "reader", [Privilege.READ_TIMESERIES], "root.au")
    meta.do(commands.GrantRoleToUser, "reader", "ln_user")
    meta.do(commands.GrantUserPrivileges, "ln_user", [Privilege.INSERT_TIMESERIES], "root.au")
    auth = meta.state.auth
    assert auth.allowed("ln_user", Privilege.READ_TIMESERIES, "root.au.d")
    assert auth.allowed("ln_user", Privilege.INSERT_TIMESERIES, "root.au.d")
    meta.do(commands.RevokeUserPrivileges, "ln_user", [Privilege.INSERT_TIMESERIES], "root.au")
    meta.do(commands.RevokeRolePrivileges, "reader", [Privilege.READ_TIMESERIES], "root.au")
    assert auth.user_privileges("ln_user") == []
    meta.do(commands.AlterPassword, "ln_user", "h3")
    assert auth.password_of("ln_user") == "h3"
    meta.do(commands.RevokeRoleFromUser, "reader", "ln_user")
    meta.do(commands.DropRole, "reader")
    meta.do(commands.DropUser, "ln_user")
    assert auth.password_of("ln_user") is None


# --- requests ---------------------------------------------------------------------------------------------------------


def test_retried_meta_command_applies_once_and_returns_the_same_result(meta: Meta) -> None:
    request = RequestId(2, 1, 10, 8)
    payload = encode(commands.CreateDatabase("root.a"), request)
    first = meta.entry(payload)
    second = meta.entry(payload)
    assert second.duplicate
    assert second.value == first.value == {"id": 2}
    failing = encode(commands.CreateDatabase("root.a"), RequestId(2, 1, 11, 8))
    assert meta.entry(failing).error.code is Status.PATH_ALREADY_EXIST
    meta.do(commands.DropDatabases, ["root.a"])
    meta.do(commands.FinishDrop, 2)
    late = meta.entry(failing)
    assert late.duplicate
    assert late.error.code is Status.PATH_ALREADY_EXIST
    assert meta.state.database_of("root.a.d") is None


def test_stale_request_ids_are_rejected_without_effect(meta: Meta) -> None:
    meta.entry(encode(commands.CreateDatabase("root.a"), RequestId(2, 3, 10, 8))).unwrap()
    for request in (RequestId(2, 2, 11, 8), RequestId(2, 3, 7, 7)):
        result = meta.entry(encode(commands.CreateDatabase("root.b"), request))
        assert isinstance(result.error, OutcomeUnknown)
    assert [group.path for group in meta.state.databases()] == ["root.a"]


def test_results_of_completed_requests_do_not_accumulate(meta: Meta) -> None:
    for sequence in range(1, 200):
        meta.entry(encode(commands.SetTtl("root.none", 1), RequestId(3, 1, sequence, max(1, sequence - 3))))
    small = len(meta.state.dump())
    for sequence in range(200, 2_000):
        meta.entry(encode(commands.SetTtl("root.none", 1), RequestId(3, 1, sequence, sequence - 3)))
    assert len(meta.state.dump()) < small + 500  # 1,800 outcomes would take some 20,000


# --- robustness -------------------------------------------------------------------------------------------------------


def test_meta_state_rejects_an_entry_index_that_does_not_increase(meta: Meta) -> None:
    with pytest.raises(InvariantViolation):
        meta.state.apply(meta.state.applied, b"")
    assert meta.state.apply(meta.state.applied + 5, b"").value is None
    assert meta.state.applied == 6


@pytest.mark.parametrize("head", [{"v": 2, "kind": "bootstrap"}, {"v": 1, "kind": "unheard"}, [], {}])
def test_unknown_meta_command_raises_corrupt_data(meta: Meta, head: Any) -> None:
    with pytest.raises(CorruptData):
        meta.entry(packing.pack(head))
    with pytest.raises(CorruptData):
        meta.entry(b"\x01")


@pytest.mark.parametrize(
    "command",
    [
        commands.CreateDatabase(7),  # type: ignore[arg-type]
        commands.SetTtl("root.a", "x"),  # type: ignore[arg-type]
        commands.SetTtl("root..a", 1),
        commands.GrantUserPrivileges("root", [12345], "root"),  # type: ignore[list-item]
        commands.RegisterNode(1, 1, 1, ("h", 1, 2), 1),  # type: ignore[arg-type]
        commands.DropDatabases(["root.**"]),
    ],
)
def test_malformed_meta_command_returns_an_error(meta: Meta, command: commands.Command) -> None:
    assert meta.entry(encode(command, RequestId(1, 1, 1, 1))).error is not None


@given(st.data())
@settings(max_examples=80, deadline=None)
def test_corrupt_meta_snapshot_is_rejected(data: st.DataObject) -> None:
    meta = Meta()
    meta.entry(bootstrap())
    saved = meta.state.dump()
    offset = data.draw(st.integers(0, len(saved) - 1))
    broken = bytearray(saved)
    broken[offset] ^= data.draw(st.integers(1, 255))
    with pytest.raises(CorruptData):
        MetaState.load(broken)
    with pytest.raises(CorruptData):
        MetaState.load(saved[:offset])


# --- determinism ------------------------------------------------------------------------------------------------------

PATHS = st.sampled_from(["root.a", "root.a.b", "root.a.c", "root.b", "root", "root.a b"])
NAMES = st.sampled_from(["user1", "user2", "ab"])
GRANTS = st.lists(st.sampled_from([Privilege.READ_TIMESERIES, Privilege.CREATE_USER, Privilege.ALL]), min_size=1)
STEPS = st.one_of(
    st.tuples(st.just(commands.CreateDatabase), PATHS),
    st.tuples(st.just(commands.DropDatabases), st.lists(PATHS, max_size=2)),
    st.tuples(st.just(commands.FinishDrop), st.integers(1, 30)),
    st.tuples(st.just(commands.SetTtl), PATHS, st.integers(-1, 5)),
    st.tuples(st.just(commands.SetTtl), PATHS, st.none()),
    st.tuples(st.just(commands.CreateUser), NAMES, st.just("h")),
    st.tuples(st.just(commands.DropUser), NAMES),
    st.tuples(st.just(commands.CreateRole), NAMES),
    st.tuples(st.just(commands.DropRole), NAMES),
    st.tuples(st.just(commands.GrantRoleToUser), NAMES, NAMES),
    st.tuples(st.just(commands.GrantUserPrivileges), NAMES, GRANTS, PATHS),
    st.tuples(st.just(commands.GrantRolePrivileges), NAMES, GRANTS, PATHS),
    st.tuples(
        st.just(commands.RegisterNode), st.integers(1, 4), st.integers(1, 2), st.integers(1, 3), st.builds(
            address, st.integers(1, 3)
        ), st.integers(1, 2),
    ),
)  # fmt: skip
REQUESTS = st.builds(
    lambda node, start, low, ahead: RequestId(node, start, low + ahead, low),
    st.integers(1, 2),
    st.integers(1, 2),
    st.integers(1, 10),
    st.integers(0, 5),
)


@pytest.mark.slow
@given(st.lists(st.tuples(REQUESTS, STEPS), max_size=40), st.integers(0, 40))
@settings(max_examples=150, deadline=None)
def test_meta_state_restored_from_a_snapshot_applies_commands_identically(
    steps: list[tuple[RequestId, tuple[Any, ...]]], cut: int
) -> None:
    """A meta state restored from a snapshot applies commands exactly as the original does.

    One state applies every command, and another is restored from a snapshot midway. Results and dumps must match.
    """
    left, right = MetaState(), MetaState()
    payloads = [bootstrap(), *(encode(command(*fields), request) for request, (command, *fields) in steps)]
    for index, payload in enumerate(payloads, 1):
        before = left.dump()
        first, second = left.apply(index, payload), right.apply(index, payload)
        assert (first.value, repr(first.error), first.duplicate) == (second.value, repr(second.error), second.duplicate)
        if first.error is not None or first.duplicate:
            assert visible_state(left) == visible_state(MetaState.load(before))
        if index == cut:
            right = MetaState.load(left.dump())
        assert left.dump() == right.dump()


def visible_state(state: MetaState) -> tuple[Any, ...]:
    """Return the parts of the meta state that commands change, without the request window."""
    return (state.nodes, state.groups, state.level, state.databases(dropping=True), state.auth.dump())
