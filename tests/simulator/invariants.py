"""Checks Raft's safety invariants from outside the nodes, throughout a run and across restarts.

* Election safety: a term has at most one leader, which leads it in only one run of its node.
* Leader completeness: a leader has every entry that was committed in an earlier term.
* Log matching: an index and a term identify one entry and its predecessor, whether it is stored or only sent.
* State machine safety: each index is applied once, in order, and is the same entry everywhere.
* Replicas have equal content at equal applied indexes.
* A restart preserves the term, vote and committed entries on a node's disk, and all that its messages vouched for.
* A restarted replica skips no membership change, and its members are at most one change behind its log.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import crc32c

from iotdb_cluster.cluster.multiraft import ApplyOutcome, RaftGroup, StateMachine
from iotdb_cluster.common.errors import SystemFault, check
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.raft import Compacted, ConfState, Entries, HardState, Message, RaftSnapshot, Unavailable
from tests.simulator.disk import PowerCut
from tests.simulator.loop import NODE_RUN
from tests.simulator.sent_messages import FROM_LEADER, VouchedState
from tests.simulator.world import Simulation

WATCH_TURNS: Final = 4  # loop turns between two searches for new replicas
CHECK_TURNS: Final = 40  # turns between checks of terms, votes and logs; a multiple of WATCH_TURNS
DIGEST_ENTRIES: Final = 24  # replica contents are compared once in this many entries
TAIL_BYTES_MAX: Final = 1 << 20


class _Fingerprint(NamedTuple):
    """The term, kind and checksum that identify a log entry."""

    term: int
    kind: int
    checksum: int


@dataclass(slots=True)
class _DurableState:
    """The state that a replica was seen to have on disk, and must still have after a crash."""

    hard_state: HardState
    committed: int = 0


class _WatchedMachine:
    """A wrapper around a replica's state machine that reports every applied entry to the invariant checker."""

    def __init__(self, checker: InvariantChecker, name: str, group: RaftGroup, inner: StateMachine) -> None:
        self._checker = checker
        self._name = name
        self._group = group.id
        self._raw = group.raw
        self.inner = inner
        self.applied = group.applied
        self._reset_comparison()

    def apply(self, entries: Entries) -> list[ApplyOutcome]:
        check(
            entries.first == self.applied + 1,
            "%s applies entry %d of group %d after %d", self._name, entries.first, self._group, self.applied,
        )  # fmt: skip
        self._checker.check_applied(self._name, self._group, self._raw.term, entries)
        if _repairs_finished(self.inner) != self._repairs:  # a corrupt shard was repaired from another replica
            self._reset_comparison()
        outcomes: list[ApplyOutcome] = []
        low = entries.first
        while low <= entries.last:
            high = min(entries.last, low + DIGEST_ENTRIES - 1 - low % DIGEST_ENTRIES)
            if low <= self.comparable_from < high:
                high = self.comparable_from
            outcomes += self.inner.apply(entries.slice(low, high + 1))
            self.applied = high
            if high == self.comparable_from or (
                high % DIGEST_ENTRIES == DIGEST_ENTRIES - 1 and high > self.comparable_from
            ):
                self._checker.compare(self._name, self._group, high, self.inner)
            low = high + 1
        return outcomes

    def _reset_comparison(self) -> None:
        # Fetched or recovered files may be ahead of the applied index, up to the highest index that any replica had
        # applied. Applying those entries again changes nothing, and the content is comparable only from that index on.
        self.comparable_from = self._checker.first_comparable_index(self._group)
        self._repairs = _repairs_finished(self.inner)

    def configured(self, configuration: ConfState, index: int) -> None:
        self.inner.configured(configuration, index)

    def snapshot(self) -> RaftSnapshot:
        return self.inner.snapshot()

    def require_staged(self, snapshot: RaftSnapshot) -> None:
        self.inner.require_staged(snapshot)

    def install(self, snapshot: RaftSnapshot) -> None:
        check(
            snapshot.index > self.applied,
            "%s installs snapshot %d of group %d over %d", self._name, snapshot.index, self._group, self.applied,
        )  # fmt: skip
        self.inner.install(snapshot)
        self.applied = snapshot.index
        self._reset_comparison()
        if self.applied == self.comparable_from:
            self._checker.compare(self._name, self._group, self.applied, self.inner)


class InvariantChecker:
    """Checks Raft's safety invariants on all replicas during a simulation run.

    A violation raises from `turn`, which is called before each loop turn, from `on_sent`, which is called for each Raft
    message, or from a wrapped state machine.
    """

    def __init__(self, simulation: Simulation, running: Mapping[str, ClusterNode]) -> None:
        self._simulation = simulation
        self._running = running
        self._turns = 0
        self._leaders: dict[tuple[int, int], tuple[str, RaftGroup]] = {}  # by group and term
        self._committed: dict[int, dict[int, int]] = {}  # by group and term: an index that was committed by that term
        self._vouched: defaultdict[tuple[str, int, int], VouchedState] = defaultdict(VouchedState)  # like `_durable`
        self._applied: dict[int, dict[int, _Fingerprint]] = {}  # by group and index
        self._newest: dict[int, int] = {}  # the highest index that any replica of a group has ever applied
        # by (group, index, term); with prior term
        self._appended: dict[tuple[int, int, int], tuple[_Fingerprint, int]] = {}
        # (group, index) -> (digest, first node to report it)
        self._contents: dict[tuple[int, int], tuple[str, str]] = {}
        self._durable: dict[tuple[str, int, int], _DurableState] = {}  # by node, group and replica
        self._watched: dict[str, tuple[ClusterNode, int]] = {}  # by name: the node and its number of watched replicas
        self._seen: dict[tuple[str, int], tuple[RaftGroup, int, int, int, int, HardState, bool]] = {}
        self.compared = 0

    # --- checks between turns -----------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Periodically wrap the state machines of new replicas, and check the Raft state of all replicas."""
        self._turns += 1
        if self._turns % WATCH_TURNS:
            return
        checks_state = self._turns % CHECK_TURNS == 0
        for name, node in self._running.items():
            replicas = node.replicas()
            if not checks_state and self._watched.get(name) == (node, len(replicas)):
                continue
            if not self._simulation.is_running(name):
                continue
            self._watched[name] = (node, len(replicas))
            for group in replicas:
                if not isinstance(group.machine, _WatchedMachine):
                    self._check_recovered(name, group)
                    _check_recovered_members(name, group)
                    group.machine = _WatchedMachine(self, name, group, group.machine)
                if checks_state:
                    self._check_raft_state(name, group)

    def _check_recovered(self, name: str, group: RaftGroup) -> None:
        """Check that a recovered replica has kept its term, its vote and its committed entries."""
        self._vouched[name, group.id, group.replica].check_recovered(name, group)
        recorded = self._durable.get((name, group.id, group.replica))
        if recorded is None:
            return
        before, now = recorded.hard_state, group.log.hard_state
        if now.term < before.term:
            raise AssertionError(f"{name} restarted in term {now.term} of group {group.id}; it was in {before.term}")
        if now.term == before.term and before.vote and now.vote != before.vote:
            raise AssertionError(
                f"{name} did not keep its vote for {before.vote} in term {now.term} of group {group.id}: {now.vote}"
            )
        if group.raw.term == before.term and before.vote and group.raw.vote != before.vote:
            raise AssertionError(f"{name} lost its vote for {before.vote} in term {before.term} of group {group.id}")
        last = group.log.last_index()
        if last < recorded.committed:
            raise AssertionError(
                f"{name} restarted with group {group.id} up to {last}; {recorded.committed} was committed and synced"
            )

    def _check_raft_state(self, name: str, group: RaftGroup) -> None:
        """Check election safety and that term and commit index never decrease, and record the durable state."""
        raw, log = group.raw, group.log
        last = log.last_index()
        seen = self._seen.get((name, group.id))
        now = (group, raw.term, raw.commit, last, log.term(last), log.hard_state, raw.is_leader)
        if seen == now:
            return
        if raw.is_leader:
            self._check_leader(name, group, raw.term)
        durable = self._durable.setdefault((name, group.id, group.replica), _DurableState(log.hard_state))
        durable.hard_state = max(durable.hard_state, log.hard_state, key=lambda state: state.term)
        if log.hard_state.term == durable.hard_state.term:
            durable.hard_state = log.hard_state
        durable.committed = max(durable.committed, min(raw.commit, last))
        if seen is not None and seen[0] is group and (raw.term < seen[1] or raw.commit < seen[2]):
            raise AssertionError(f"group {group.id} on {name} went back from (term, commit) {seen[1:3]} to {now[1:3]}")
        self._seen[name, group.id] = now
        self._check_log_matching(name, group, last)

    def _check_leader(self, name: str, group: RaftGroup, term: int) -> None:
        """Check that no other replica, and no earlier run of this one, led in this term, and that it is complete."""
        known = self._leaders.get((group.id, term))
        if known is None:
            self._leaders[group.id, term] = (name, group)
            self._check_leader_completeness(name, group, term)
        elif known[0] != name:
            raise AssertionError(f"{known[0]} and {name} both led group {group.id} in term {term}")
        elif known[1] is not group:
            raise AssertionError(f"{name} led group {group.id} in term {term} both before and after a restart")

    def _check_leader_completeness(self, name: str, group: RaftGroup, term: int) -> None:
        """Check that a leader has the last entry committed in an earlier term. Log matching implies the others."""
        committed = self._committed.get(group.id, {})
        index = max((index for earlier, index in committed.items() if earlier < term), default=0)
        if index < group.log.first_index():
            return
        if index > group.log.last_index() or group.log.term(index) != self._applied[group.id][index].term:
            raise AssertionError(f"{name} leads group {group.id} in term {term} without the committed entry {index}")

    def _check_log_matching(self, name: str, group: RaftGroup, last: int) -> None:
        """Check the log matching property for the durable entries that are not applied yet."""
        first = max(group.applied + 1, group.log.first_index())
        if first > last:
            return
        try:
            entries = group.log.read(first, last + 1, TAIL_BYTES_MAX)
            before = group.log.term(first - 1)
        except OSError, SystemFault, Compacted, Unavailable, PowerCut:
            return  # the node will hit this error itself, or has crashed and not restarted yet
        self._check_entries(name, group.id, before, entries)

    def _check_entries(self, name: str, group: int, before: int, entries: Entries) -> None:
        """Check entries that follow one of the term `before` against all others with the same index and term."""
        for index, fingerprint in enumerate(_fingerprints(entries), entries.first):
            recorded = self._appended.setdefault((group, index, fingerprint.term), (fingerprint, before))
            if recorded != (fingerprint, before):
                raise AssertionError(
                    f"group {group}, entry {index} of term {fingerprint.term}: "
                    f"{name} has {fingerprint} after term {before}, another had {recorded[0]} after term {recorded[1]}"
                )
            before = fingerprint.term

    # --- checks of sent messages --------------------------------------------------------------------------------------

    def on_sent(self, group: RaftGroup, message: Message) -> None:
        """Check a message that the current node sends, and record what it vouches for."""
        run = NODE_RUN.get()
        if run is None or self._simulation.nodes[run.name].run is not run:
            return  # a crashed node's last callbacks do not reach the network
        if run.name not in self._running:
            return  # a node of another cluster
        self._vouched[run.name, group.id, group.replica].record(group.replica, message)
        if message.type in FROM_LEADER:
            self._check_leader(run.name, group, message.term)
            self._check_entries(run.name, group.id, message.log_term, message.entries)

    # --- called by the wrapped state machines -------------------------------------------------------------------------

    def check_applied(self, name: str, group: int, term: int, entries: Entries) -> None:
        """Check that every replica applies the same entry at each index. This one is in `term`."""
        applied = self._applied.setdefault(group, {})
        for offset, fingerprint in enumerate(_fingerprints(entries)):
            index = entries.first + offset
            recorded = applied.setdefault(index, fingerprint)
            if recorded != fingerprint:
                raise AssertionError(
                    f"group {group}: {name} applies {fingerprint} as entry {index}, another applied {recorded}"
                )
        committed = self._committed.setdefault(group, {})
        committed[term] = max(committed.get(term, 0), entries.last)
        self._newest[group] = max(self._newest.get(group, 0), entries.last)

    def first_comparable_index(self, group: int) -> int:
        """Return the index from which a replica that has just loaded its files must equal the others.

        It is the highest index that any replica has applied. The content of the replicas now at that index is recorded.
        """
        index = self._newest.get(group, 0)
        if not index:
            return 0
        for name, node in self._running.items():
            if (group, index) in self._contents or not self._simulation.is_running(name):
                continue
            for replica in node.replicas():
                machine = replica.machine
                if replica.id != group or not isinstance(machine, _WatchedMachine):
                    continue
                if machine.applied == index >= machine.comparable_from:
                    try:
                        self.compare(name, group, index, machine.inner)
                    except OSError, SystemFault, PowerCut:
                        continue  # the node will hit this error itself, or has crashed
        return index

    def compare(self, name: str, group: int, index: int, machine: Any) -> None:
        """Check that a replica that has applied exactly `index` has the content that others had at that index."""
        disk = self._simulation.nodes[name].disk
        if disk.rules:
            return  # reading its files would consume a fault that is meant for the node
        if hasattr(machine, "data") and machine.data.store.corrupt:
            return  # shards that a slot move left without files are still being fetched
        content = _content(machine)
        self.compared += 1
        recorded, other = self._contents.setdefault((group, index), (content, name))
        if recorded != content:
            raise AssertionError(f"{other} and {name} differ in group {group}, both at entry {index}")


def _check_recovered_members(name: str, group: RaftGroup) -> None:
    """Check that a replica has applied the membership changes of its checkpoint, and can apply all but the last."""
    machine: Any = group.machine
    log = group.log
    if log.has_changes(machine.members_index + 1, group.applied + 1):
        raise AssertionError(f"{name} restarted after entry {group.applied} of group {group.id} with older members")
    unknown = [
        index for index in range(group.raw.commit + 1, log.last_index() + 1) if log.has_changes(index, index + 1)
    ]
    if len(unknown) > 1:
        raise AssertionError(f"{name} restarted with the uncommitted membership changes {unknown} in group {group.id}")


def _fingerprints(entries: Entries) -> list[_Fingerprint]:
    return [
        _Fingerprint(term, int(kind), crc32c.crc32c(data))
        for term, kind, data in zip(entries.terms, entries.kinds, entries.data, strict=True)
    ]


def _repairs_finished(machine: Any) -> int:
    return int(machine.data.store.repairs_finished) if hasattr(machine, "data") else 0


def _content(machine: Any) -> str:
    if hasattr(machine, "data"):
        return str(machine.data.digest())
    return hashlib.sha256(machine.state.dump()).hexdigest()
