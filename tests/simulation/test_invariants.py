"""The simulation's invariant checker, run on fake replicas, and its bit flip injection."""

from __future__ import annotations

import random
from contextvars import copy_context
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.raft import ConfState, Entries, HardState, Message, MessageType, RaftSnapshot
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.simulator.file_loss import flip_random_bit
from tests.simulator.invariants import CHECK_TURNS, DIGEST_ENTRIES, InvariantChecker
from tests.simulator.loop import NODE_RUN, NodeRun


@dataclass
class Raw:
    term: int = 1
    vote: int = 0
    commit: int = 0
    is_leader: bool = False


@dataclass
class Log:
    hard_state: HardState = HardState(1, 0, 0)  # noqa: RUF009
    terms: list[int] = field(default_factory=lambda: [1])
    payloads: list[bytes] = field(default_factory=lambda: [b""])
    changes: tuple[int, ...] = ()  # the indexes of membership changes

    def has_changes(self, low: int, high: int) -> bool:
        return any(low <= index < high for index in self.changes)

    def first_index(self) -> int:
        return 1

    def last_index(self) -> int:
        return len(self.terms) - 1

    def term(self, index: int) -> int:
        return self.terms[index]

    def read(self, low: int, high: int, _: int) -> Entries:
        return Entries(low, self.terms[low:high], [0] * (high - low), self.payloads[low:high])


class Machine:
    """A fake state machine whose content is the concatenation of the applied payloads."""

    def __init__(self, content: str = "") -> None:
        self.data = self.store = self
        self.corrupt: dict[Any, str] = {}
        self.repairs_finished = 0
        self.members_index = 0
        self.content = content

    def digest(self) -> str:
        return self.content

    def apply(self, entries: Entries) -> list[Any]:
        self.content += "".join(f"{data!r}" for data in entries.data)
        return [None] * len(entries)

    def install(self, snapshot: RaftSnapshot) -> None:
        self.content = snapshot.data.decode()


@dataclass
class Replica:
    id: int = 1
    replica: int = 7
    applied: int = 0
    raw: Raw = field(default_factory=Raw)
    log: Log = field(default_factory=Log)
    machine: Any = field(default_factory=Machine)


class World:
    """An invariant checker with two fake nodes, each with one replica."""

    def __init__(self) -> None:
        self.a, self.b = Replica(), Replica(replica=8)
        self.nodes = {name: SimpleNamespace(disk=SimulatedDisk(), run=NodeRun(name, 1)) for name in "ab"}
        self.running = {"a": self._node(self.a), "b": self._node(self.b)}
        self.invariants = InvariantChecker(self, self.running)  # type: ignore[arg-type]
        self.check()

    @staticmethod
    def _node(replica: Replica) -> Any:
        class Node:
            @staticmethod
            def replicas() -> list[Replica]:
                return [replica]

        return Node()

    def is_running(self, _: str) -> bool:
        return True

    def check(self) -> None:
        for _ in range(CHECK_TURNS):
            self.invariants.turn()

    def send(self, name: str, message: Message) -> None:
        context = copy_context()
        context.run(NODE_RUN.set, self.nodes[name].run)
        context.run(self.invariants.on_sent, self.running[name].replicas()[0], message)

    def restart(self, name: str, replica: Replica) -> None:
        self.running[name] = self._node(replica)
        self.check()


def entries(first: int, *payloads: bytes, term: int = 1) -> Entries:
    return Entries(first, [term] * len(payloads), [0] * len(payloads), list(payloads))


def test_checker_detects_two_leaders_in_one_term() -> None:
    world = World()
    world.a.raw.is_leader = True
    world.check()
    world.a.raw.is_leader = False
    world.b.raw.is_leader = True
    with pytest.raises(AssertionError, match="both led group 1 in term 1"):
        world.check()


def test_checker_detects_a_node_that_leads_one_term_before_and_after_a_restart() -> None:
    world = World()
    world.a.log.hard_state = HardState(1, 7, 0)
    world.send("a", Message(MessageType.HEARTBEAT, 8, term=1))
    world.restart("a", Replica(raw=Raw(vote=7), log=Log(HardState(1, 7, 0))))
    with pytest.raises(AssertionError, match="both before and after a restart"):
        world.send("a", Message(MessageType.HEARTBEAT, 8, term=1))


@pytest.mark.parametrize("terms", [[1], [1, 1]], ids=["shorter", "other term"])
def test_checker_detects_a_leader_without_a_committed_entry(terms: list[int]) -> None:
    world = World()
    world.a.raw.term = 3
    world.a.machine.apply(entries(1, b"x", term=3))
    world.b.log.terms = terms
    world.send("b", Message(MessageType.HEARTBEAT, 7, term=2))  # elected by delayed votes, which is harmless
    with pytest.raises(AssertionError, match="in term 4 without the committed entry 1"):
        world.send("b", Message(MessageType.HEARTBEAT, 7, term=4))


def test_checker_detects_a_stored_entry_that_differs_from_a_sent_one() -> None:
    world = World()
    world.send("a", Message(MessageType.APP, 8, term=1, log_term=1, entries=entries(1, b"x")))
    world.b.log.terms, world.b.log.payloads = [1, 1], [b"", b"y"]
    with pytest.raises(AssertionError, match="entry 1 of term 1"):
        world.check()


@pytest.mark.parametrize(
    ("message", "stored", "what"),
    [
        (Message(MessageType.VOTE, 8, term=2), HardState(1, 0, 0), "had acted in term 2"),
        (Message(MessageType.VOTE, 8, term=2), HardState(2, 0, 0), "without the vote for 7"),
        (Message(MessageType.VOTE_RESP, 8, term=2), HardState(2, 9, 0), "without the vote for 8"),
        (Message(MessageType.APP_RESP, 8, term=2, index=1), HardState(2, 0, 0), "had acknowledged 1"),
    ],
)
def test_checker_detects_a_restart_that_loses_what_a_message_vouched_for(
    message: Message, stored: HardState, what: str
) -> None:
    world = World()
    world.send("a", message)
    with pytest.raises(AssertionError, match=what):
        world.restart("a", Replica(log=Log(stored)))


def test_checker_detects_two_votes_in_one_term() -> None:
    world = World()
    world.send("a", Message(MessageType.VOTE, 8, term=2))
    with pytest.raises(AssertionError, match="voted for 7 and for 8 in term 2"):
        world.send("a", Message(MessageType.VOTE_RESP, 8, term=2))


@pytest.mark.parametrize(("applied", "what"), [(1, "with older members"), (0, r"changes \[1, 2\]")])
def test_checker_detects_a_restart_with_outdated_members(applied: int, what: str) -> None:
    log = Log(terms=[1] * 3, payloads=[b""] * 3, changes=(1, 2))
    with pytest.raises(AssertionError, match=what):
        World().restart("a", Replica(applied=applied, raw=Raw(commit=applied), log=log))


def test_checker_detects_different_entries_applied_at_one_index() -> None:
    world = World()
    world.a.machine.apply(entries(1, b"x", b"y"))
    world.b.machine.apply(entries(1, b"x"))
    with pytest.raises(AssertionError, match="as entry 2"):
        world.b.machine.apply(entries(2, b"z"))


def test_checker_detects_an_entry_that_is_applied_twice_or_skipped() -> None:
    world = World()
    world.a.machine.apply(entries(1, b"x"))
    for first in (1, 3):
        with pytest.raises(InvariantViolation):
            world.a.machine.apply(entries(first, b"x"))


def test_checker_detects_replicas_with_different_content_at_one_index() -> None:
    world = World()
    run = entries(1, *[b"x"] * (DIGEST_ENTRIES + 3))
    world.a.machine.apply(run)
    world.b.machine.inner.content = "something else"
    with pytest.raises(AssertionError, match=f"differ in group 1, both at entry {DIGEST_ENTRIES - 1}"):
        world.b.machine.apply(run)


def test_checker_compares_digests_at_the_same_indexes_for_any_batch_size() -> None:
    world = World()
    many = [b"%d" % number for number in range(3 * DIGEST_ENTRIES)]
    world.a.machine.apply(entries(1, *many))
    for first in range(0, len(many), 5):
        world.b.machine.apply(entries(first + 1, *many[first : first + 5]))
    assert world.invariants.compared == 6


def test_checker_detects_different_log_entries_with_equal_index_and_term() -> None:
    world = World()
    world.a.log.terms, world.a.log.payloads = [1, 1, 2], [b"", b"x", b"y"]
    world.check()
    world.b.log.terms, world.b.log.payloads = [1, 1, 2], [b"", b"x", b"z"]
    with pytest.raises(AssertionError, match="entry 2 of term 2"):
        world.check()


def test_checker_tolerates_the_unreadable_log_of_a_crashed_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """The invariant checker tolerates the unreadable log of a crashed process.

    Just after a restart, the checker still refers to the replicas of the previous process.
    """

    def gone(*_: Any) -> Entries:
        raise PowerCut

    world = World()
    world.a.log.terms, world.a.log.payloads = [1, 1], [b"", b"x"]
    monkeypatch.setattr(Log, "read", gone)
    world.check()


def test_checker_detects_equal_log_entries_with_different_predecessors() -> None:
    world = World()
    world.a.log.terms, world.a.log.payloads = [1, 1, 3], [b"", b"x", b"y"]
    world.check()
    world.b.log.terms, world.b.log.payloads = [1, 2, 3], [b"", b"w", b"y"]
    with pytest.raises(AssertionError, match="after term 2"):
        world.check()


def test_checker_detects_a_decreasing_commit_index() -> None:
    world = World()
    world.a.raw.commit = 5
    world.check()
    world.a.raw.commit = 4
    with pytest.raises(AssertionError, match="went back"):
        world.check()


@pytest.mark.parametrize(
    ("before", "after", "what"),
    [
        (HardState(4, 7, 0), HardState(3, 0, 0), "restarted in term 3"),
        (HardState(4, 7, 0), HardState(4, 8, 0), "did not keep its vote for 7"),
        (HardState(4, 7, 0), HardState(4, 0, 0), "did not keep its vote for 7"),
    ],
)
def test_checker_detects_a_term_or_vote_lost_in_a_restart(before: HardState, after: HardState, what: str) -> None:
    world = World()
    world.a.log.hard_state = before
    world.check()
    with pytest.raises(AssertionError, match=what):
        world.restart("a", Replica(log=Log(after)))


def test_checker_detects_a_stored_vote_that_the_raft_core_did_not_load() -> None:
    world = World()
    world.a.log.hard_state = HardState(4, 7, 0)
    world.check()
    with pytest.raises(AssertionError, match="lost its vote for 7"):
        world.restart("a", Replica(raw=Raw(4, 0), log=Log(HardState(4, 7, 0))))


def test_checker_accepts_a_restart_in_a_later_term() -> None:
    world = World()
    world.a.log.hard_state = HardState(4, 7, 0)
    world.check()
    world.restart("a", Replica(log=Log(HardState(5, 0, 0))))


def test_checker_detects_committed_entries_lost_in_a_restart() -> None:
    world = World()
    world.a.log.terms, world.a.log.payloads, world.a.raw.commit = [1, 1, 1], [b"", b"x", b"y"], 2
    world.check()
    with pytest.raises(AssertionError, match="up to 1; 2 was committed"):
        world.restart("a", Replica(log=Log(terms=[1, 1], payloads=[b"", b"x"])))


def _restart_and_catch_up(content: str) -> World:
    """Let replica A apply `2 * DIGEST_ENTRIES` entries; restart B at entry 3 with `content` and let it catch up."""
    world = World()
    run = entries(1, *[b"x"] * (2 * DIGEST_ENTRIES))
    world.a.machine.apply(run)
    replica = Replica(replica=8, applied=3, machine=Machine(content))
    world.restart("b", replica)
    replica.machine.apply(run.slice(4, 2 * DIGEST_ENTRIES + 1))
    return world


def test_checker_skips_digests_of_a_restarted_replica_until_it_catches_up() -> None:
    assert _restart_and_catch_up("b'x'" * 3).invariants.compared == 4  # A at 23, 47 and 48; B only at 48


def test_checker_detects_different_content_after_a_restarted_replica_catches_up() -> None:
    with pytest.raises(AssertionError, match=f"a and b differ in group 1, both at entry {2 * DIGEST_ENTRIES}"):
        _restart_and_catch_up("ahead")


def _repair_and_catch_up(content: str, last: bytes) -> World:
    """Restart replica B at entry 3, repair it with `content` as of entry 9, and let it apply up to that entry."""
    world = World()
    run = entries(1, *[b"x"] * 8, last)
    world.a.machine.apply(run.slice(1, 6))
    replica = Replica(replica=8, applied=3, machine=Machine("b'x'" * 3))
    world.restart("b", replica)
    world.a.machine.apply(run.slice(6, 10))
    inner = replica.machine.inner
    inner.content, inner.repairs_finished = content, 1
    inner.apply = lambda entries: [None] * len(entries)  # the repaired shard already has these entries
    replica.machine.apply(run.slice(4, 10))
    return world


def test_checker_skips_digests_of_a_repaired_replica_until_it_catches_up() -> None:
    assert _repair_and_catch_up("b'x'" * 8 + "b'y'", b"y").invariants.compared == 3  # A at 5 and 9; B only at 9


def test_checker_detects_different_content_after_a_repaired_replica_catches_up() -> None:
    with pytest.raises(AssertionError, match="a and b differ in group 1, both at entry 9"):
        _repair_and_catch_up("b'x'" * 9, b"y")


def test_checker_detects_an_installed_snapshot_with_different_content() -> None:
    world = World()
    world.a.machine.apply(entries(1, b"x", b"y"))
    with pytest.raises(AssertionError, match="a and b differ in group 1, both at entry 2"):
        world.b.machine.install(RaftSnapshot(2, 1, ConfState(), b"b'x'b'z'"))


def test_bit_flip_injection_spares_the_tail_of_the_log() -> None:
    disk = SimulatedDisk(directories=("/data/wal", "/data/data"))
    file = disk.open("/data/wal/segment-00000001.log", create=True)
    for sequence in range(1, 9):
        file.write(4096 * sequence, b"ICLB" + bytes(12) + sequence.to_bytes(8, "big"))
    file.write(4096 * 12, b"\0")
    for seed in range(50):
        before = file.read(0, file.size())
        assert flip_random_bit(disk, random.Random(seed))
        after = file.read(0, file.size())
        (flipped,) = [offset for offset in range(len(before)) if before[offset] != after[offset]]
        assert 4096 <= flipped < 4096 * 6
        disk.flip(file.path, flipped, (before[flipped] ^ after[flipped]).bit_length() - 1)  # type: ignore[attr-defined]


def test_bit_flip_injection_does_nothing_on_an_empty_disk() -> None:
    assert flip_random_bit(SimulatedDisk(directories=("/data",)), random.Random(1)) == ""
