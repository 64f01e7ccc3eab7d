"""Join requests, the batching of slot moves, and nodetool's membership commands."""

import json
import random
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec import to_builtins

from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.cli.nodetool import members
from iotdb_cluster.cluster.config.settings import NodeAddress, Settings
from iotdb_cluster.cluster.log import Identity
from iotdb_cluster.cluster.membership.bootstrap import NodeRejected, SettingsMismatch
from iotdb_cluster.cluster.membership.controller import describe_step, next_slot_batch
from iotdb_cluster.cluster.membership.join import (
    JoinRecord,
    check_no_copy,
    check_still_member,
    read_join_record,
    request_join,
    write_join_record,
)
from iotdb_cluster.cluster.transport.messages import JoinRequest, MemberList, MoveProgress, NodeInfo
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.common.limits import MOVE_BYTES_MAX, MOVE_EMPTY_SLOTS_MAX, MOVE_SHARDS_MAX, MOVE_UNFLUSHED_SHARDS_MAX
from iotdb_cluster.partition.plan import CreateGroup, Finish, MoveSlots, RemoveNode
from iotdb_cluster.runtime.world import RealFileSystem, World
from tests.support.commands import run_nodetool
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

SEEDS = tuple(NodeAddress("127.0.0.1", 9003 + 2 * i, 40010 + 2 * i, 55560 + i) for i in range(3))
OWN_ADDRESS = NodeAddress("127.0.0.1", 9009, 40016, 55563)
JOIN_RESPONSE = {
    "node": 4,
    "founders": [1, 2, 3],
    "nodes": [[number, *address] for number, address in enumerate((*SEEDS, OWN_ADDRESS), 1)],
}


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def monotonic_ms(self) -> float:
        self.now += 100
        return self.now

    def wall_ms(self) -> int:
        return int(self.now)


def world() -> World:
    return World(Clock(), random.Random(1), None, None, None)  # type: ignore[arg-type]


def settings(**changes: Any) -> Settings:
    values: dict[str, Any] = {
        "address": OWN_ADDRESS,
        "seeds": SEEDS,
        "directory": "/d",
        "start_timeout_ms": 2_000,
        **changes,
    }
    return Settings(**values)


def fake_seeds(*responses: Any) -> tuple[Callable[[NodeAddress, JoinRequest], Awaitable[Mapping[str, Any]]], list[str]]:
    """Return a fake join call that gives these responses in turn, repeating the last, and the list of its targets."""
    contacted: list[str] = []
    left = list(responses)

    async def send(address: NodeAddress, request: JoinRequest) -> Mapping[str, Any]:
        assert (request.address, request.incarnation, request.replaces) == (OWN_ADDRESS, 77, 0)
        assert request.accept_loss is False
        contacted.append(address.name)
        response = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(response, CallerError):
            raise response
        return dict(response)

    return send, contacted


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.membership.join.ROUND_MS", 0)


DOWN = CallerError(Status.NO_CONNECTION, "connection refused")
FORMING = CallerError(Status.PARTITION_NOT_READY, "the cluster is still bootstrapping: try again")


async def test_join_tries_the_seeds_in_turn_until_one_admits_the_node() -> None:
    send, contacted = fake_seeds(DOWN, FORMING, {"busy": "another change"}, DOWN, JOIN_RESPONSE)
    joined = await request_join(world(), settings(), Identity(0, 77, 1), send)
    assert contacted == ["127.0.0.1:9003", "127.0.0.1:9005", "127.0.0.1:9007", "127.0.0.1:9003", "127.0.0.1:9005"]
    assert (joined.node, joined.initial_members, joined.addresses[4]) == (4, (1, 2, 3), OWN_ADDRESS)


async def test_join_logs_the_data_loss_that_was_accepted(caplog: pytest.LogCaptureFixture) -> None:
    async def send(address: NodeAddress, request: JoinRequest) -> Mapping[str, Any]:
        del address
        assert (request.replaces, request.accept_loss) == (2, True)
        return {**JOIN_RESPONSE, "lost": 7, "dropped": ["root.a"]}

    with caplog.at_level("WARNING"):
        await request_join(world(), settings(replaces=2, accept_loss=True), Identity(0, 77, 1), send)
    assert "7 slots whose only copy was on the dead node 2 are reset to empty (the loss was accepted)" in caplog.text
    assert "databases dropped with them: root.a" in caplog.text


async def test_join_retries_from_the_first_seed_after_a_busy_response() -> None:
    send, contacted = fake_seeds({"busy": "another change"}, JOIN_RESPONSE)
    await request_join(world(), settings(), Identity(0, 77, 1), send)
    assert contacted == ["127.0.0.1:9003"] * 2


async def test_failed_join_reports_unreachable_busy_or_rejecting_seeds() -> None:
    for response, kind, text in (
        (DOWN, SystemFault, "no seed node admitted this node within 2 s: 127.0.0.1:9003: connection refused"),
        ({"busy": "node 9 joins"}, NodeRejected, "not admitted within 2 s: 127.0.0.1:9003: node 9 joins"),
        (CallerError(Status.START_UP_ERROR, "why"), NodeRejected, "127.0.0.1:9003 refused to admit this node: why"),
    ):
        send, _ = fake_seeds(response)
        with pytest.raises(kind, match=re.escape(text)) as failed:
            await request_join(world(), settings(), Identity(0, 77, 1), send)
        assert isinstance(failed.value, NodeRejected) == (kind is NodeRejected)


def test_join_record_round_trips_and_detects_corruption(tmp_path: Any) -> None:
    files = RealFileSystem()
    assert read_join_record(files, str(tmp_path)) is None
    joined = JoinRecord.load(JOIN_RESPONSE)
    write_join_record(files, str(tmp_path), joined)
    assert read_join_record(files, str(tmp_path)) == joined
    data = bytearray((tmp_path / "joined").read_bytes())
    data[-1] ^= 1
    (tmp_path / "joined").write_bytes(data)
    with pytest.raises(CorruptData, match="joined offset 0"):
        read_join_record(files, str(tmp_path))


def info(incarnation: int = 77) -> NodeInfo:
    return NodeInfo("127.0.0.1:9003", SEEDS[0], incarnation, {}, True, {"127.0.0.1:9009": 77})


async def test_restarted_member_is_rejected_if_the_cluster_lists_another_incarnation() -> None:
    def cluster_of(incarnation: int, current: bool = True) -> Callable[[NodeAddress], Awaitable[MemberList]]:
        async def send(_: NodeAddress) -> MemberList:
            return MemberList(False, [(4, incarnation, 1, *OWN_ADDRESS)], current)

        return send

    async def unreachable(_: NodeAddress) -> MemberList:
        raise DOWN

    another = cluster_of(78)
    await check_still_member(settings(), Identity(4, 77, 2), cluster_of(77))
    await check_still_member(settings(), Identity(4, 77, 2), unreachable)
    await check_still_member(settings(), Identity(4, 77, 2), cluster_of(78, current=False))  # it may be behind
    with pytest.raises(SettingsMismatch, match="node 4 of another cluster, or to a removed node"):
        await check_still_member(settings(), Identity(4, 77, 2), another)


async def test_a_copy_of_a_node_that_runs_does_not_start() -> None:
    async def twin(address: NodeAddress) -> NodeInfo:
        assert address == OWN_ADDRESS
        return info()

    async def successor(_: NodeAddress) -> NodeInfo:
        return info(incarnation=78)

    joined, moved = JoinRecord.load(JOIN_RESPONSE), settings(address=NodeAddress("127.0.0.1", 9011, 1, 2))
    await check_no_copy(settings(), Identity(4, 77, 2), joined, twin)  # an unchanged address needs no check
    await check_no_copy(moved, Identity(4, 77, 2), joined, successor)
    with pytest.raises(NodeRejected, match=r"a copy of those of node 4, which runs at 127\.0\.0\.1:9009"):
        await check_no_copy(moved, Identity(4, 77, 2), joined, twin)


# --- the conductor ----------------------------------------------------------------------------------------------------


def test_slot_move_batches_are_limited_by_shards_and_bytes() -> None:
    slots = list(range(5_000))
    assert next_slot_batch(slots, {}) == tuple(range(MOVE_EMPTY_SLOTS_MAX))
    held = dict.fromkeys(range(4990), (1, 0, 10))
    assert next_slot_batch(slots, held) == (*range(MOVE_SHARDS_MAX), *range(4_990, 5_000))
    held = dict.fromkeys(slots, (1, 1, 10))
    assert next_slot_batch(slots, held) == tuple(range(MOVE_UNFLUSHED_SHARDS_MAX))
    assert next_slot_batch(slots, dict.fromkeys(slots, (1, 0, MOVE_BYTES_MAX // 2))) == (0, 1)
    assert next_slot_batch(slots, dict.fromkeys(slots, (MOVE_SHARDS_MAX * 2, 0, MOVE_BYTES_MAX * 2))) == (0,)
    assert next_slot_batch([7], {7: (0, 0, 0)}) == (7,)  # a slot with only a schema


def test_membership_steps_have_readable_descriptions() -> None:
    assert describe_step(MoveSlots(1, 4, (3, 5))) == "move 2 slots from group 1 to group 4"
    assert describe_step(CreateGroup(4, (4, 1))) == "create the group of node 4"
    assert describe_step(RemoveNode(4)) == "remove node 4"
    assert describe_step(Finish(9)) == "finish change 9"


# --- nodetool ---------------------------------------------------------------------------------------------------------


def test_nodetool_shows_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    move = to_builtins(MoveProgress(7, 1, 4, 3, "copying", 2, 1 << 20, 2 << 20))
    moves = [{**move, "count": 3, "slots": [[0, 2]]}]
    change = {"id": 5, "kind": "join", "node": 4, "paused": False}
    responses = {
        "migration": {"nodes": [], "change": change, "replication": 3, "moves": moves, "slots_left": 3},
        "rebalance": {"moves": [move], "change": 5},
    }
    monkeypatch.setattr(
        admin_client, "send_admin_request", lambda _host, _port, request, *_: responses[request["command"]]
    )
    client = admin_client.NodetoolClient("node1", 1)
    shown = CliRunner().invoke(members.migration, obj=client, catch_exceptions=False).output
    assert f"{3:<20}->{1:>14} to {4:<12}\nmove 7: slots 0-2; copying, 1.0 of 2.0 MiB\n" in shown
    shown = CliRunner().invoke(members.rebalance, obj=client, catch_exceptions=False).output
    assert shown.startswith("3 slots from group 1 to group 4\n")


def lines(run: Any) -> list[str]:
    assert (run.returncode, run.stderr) == (0, "")
    return str(run.stdout).splitlines()


@pytest.mark.slow
def test_nodetool_membership_commands_report_an_idle_balanced_cluster(cluster: Processes) -> None:
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    assert peer.run_sql("INSERT INTO root.tool.d1(timestamp, s1) VALUES (1, 2.5)") == ["ok"]
    peer.close()
    addresses = [member.seed for member in cluster.members]
    head, *rows = lines(run_nodetool(cluster, "slot"))
    assert head == f"{'Raft group':<50}  {'Slot Number':>20}"
    for number, row in enumerate(rows, 1):
        ring = addresses[number - 1 :] + addresses[: number - 1]
        assert row.startswith(f"({', '.join(ring)}),id={number}")
    assert sum(int(row.rpartition("->")[2]) for row in rows) == 10_000

    head, *rows = lines(run_nodetool(cluster, "header", node=2))
    assert head == f"{'Node Identifier':<20}  {'Node':>30}"
    ring = [(2, addresses[1]), (3, addresses[2]), (1, addresses[0])]
    assert [row.rpartition(" (")[0] for row in rows] == [f"{number:<20}->{text:>30}" for number, text in ring]
    assert sorted(row.rpartition(" (")[2] for row in rows) == ["FOLLOWER)", "FOLLOWER)", "LEADER)"]
    assert lines(run_nodetool(cluster, "header", "-id", "9")) == ["There is no data group headed by node 9."]

    quiet = ["No slots are in the state of data migration, users can change membership."]
    assert lines(run_nodetool(cluster, "migration", node=3)) == quiet
    status = json.loads(run_nodetool(cluster, "--json", "migration").stdout)
    assert (status["change"], status["moves"], status["replication"], status["slots_left"]) == (None, [], 3, 0)
    for by in ("slots", "bytes", "points"):
        assert lines(run_nodetool(cluster, "rebalance", "--dry-run", "--by", by))[-1].startswith(
            ("pending: ", "nothing")
        )
    assert lines(run_nodetool(cluster, "rebalance")) == ["nothing to do"]
    assert lines(run_nodetool(cluster, "set-replication", "3")) == ["nothing to do"]
    for word, text in (
        ("pause", "no membership change is in progress"),
        ("resume", "no membership change is in progress"),
    ):
        run = run_nodetool(cluster, word)
        assert (run.returncode, run.stderr) == (3, f"refused: {text}\n")


@pytest.mark.slow
def test_new_cluster_has_balanced_slots_and_all_nodes_online(cluster: Processes) -> None:
    before = [int(row.rpartition("->")[2]) for row in lines(run_nodetool(cluster, "slot"))[1:]]
    assert sorted(before) == [3_333, 3_333, 3_334]
    rows = json.loads(run_nodetool(cluster, "--json", "groups").stdout)["groups"]
    assert all(row["lag"] >= 0 for row in rows)
    health = [json.loads(run_nodetool(cluster, "--json", "status").stdout)["nodes"][number][1] for number in range(3)]
    assert health == ["on", "on", "on"]
