"""The replicas' state machines and background work: checkpoints, log compaction, deletes and reconcilers."""

from __future__ import annotations

import asyncio
import inspect
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.log import CompactRecord
from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.membership.reconcilers import Reconcilers
from iotdb_cluster.cluster.multiraft.group import ApplyOutcome
from iotdb_cluster.cluster.replicas.barriers import barrier_at_leader
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.serving.writes import WriteServing
from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.cluster.transport.messages import FLUSH, FlushRequest
from iotdb_cluster.cluster.transport.proposals import GROUP_PREFIX
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Moved, NotLeader, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.meta import command_codec, commands
from iotdb_cluster.raft import ConfState, Entries, Message, MessageType, RaftSnapshot
from iotdb_cluster.runtime.idle import IdleRounds
from iotdb_cluster.runtime.node_tasks import NodeTasks
from iotdb_cluster.runtime.tasks import cancel_and_wait
from tests.simulator.disk import SimulatedDisk
from tests.support.raft_drivers import context_of, run_virtual, world_of
from tests.support.simulated_cluster import LoadedTrial

ADDRESS = NodeAddress("127.0.0.1", 1, 2, 3)
SETTINGS = Settings(ADDRESS, (ADDRESS,), "/d", memtable_bytes_max=10 * MIB, disk_free_min_bytes=MIB)


# --- the meta group's checkpoints -------------------------------------------------------------------------------------


class MetaLog:
    """A fake durable log with only the methods that `recover` uses."""

    def __init__(self) -> None:
        self.mark = (1, 1)
        self.entries: dict[int, tuple[int, bytes]] = {}

    def first_index(self) -> int:
        return self.mark[0] + 1

    def last_index(self) -> int:
        return max(self.entries, default=self.mark[0])

    def term(self, index: int) -> int:
        return self.mark[1] if index == self.mark[0] else self.entries[index][0]


def entry(index: int) -> bytes:
    return command_codec.encode(commands.CreateUser(f"user{index}", "hash"), RequestId(1, 1, index, 1))


def applied(machine: MetaMachine, first: int, last: int, term: int) -> None:
    for index in range(first, last + 1):
        machine.apply(Entries(index, [term], [0], [entry(index)]))


def test_a_snapshot_may_be_received_while_a_checkpoint_is_written() -> None:
    """A replica can receive a snapshot while it writes a checkpoint.

    Two workers run at once, and both remove outdated files.
    """

    class Beside(SimulatedDisk):
        """A disk that stages a received snapshot right after a directory listing, which makes the listing stale."""

        received: RaftSnapshot | None = None

        def list(self, path: str) -> list[str]:
            names = super().list(path)
            snapshot, self.received = self.received, None
            if snapshot is not None:
                machine.receive(snapshot)
            return names

    disk = Beside(random.Random(1))
    machine = MetaMachine(disk, "/meta", lambda: None)
    machine.members = ConfState((1, 2, 3))
    applied(machine, 2, 5, 1)
    machine.write_checkpoint(machine.snapshot())
    applied(machine, 6, 8, 1)
    machine.checkpointed = 7
    disk.received = replace(machine.snapshot(), index=20)
    machine.write_checkpoint(machine.snapshot())
    assert sorted(disk.list("/meta")) == [f"meta-{index:020}.ckpt" for index in (8, 20)]


def test_leader_catches_up_a_seemingly_empty_member_before_the_first_checkpoint() -> None:
    """A leader without a checkpoint can bring a member whose log appears empty up to date.

    A late response from the previous term makes the member look empty, before any checkpoint exists.
    """
    with LoadedTrial(1) as trial:
        trial.simulation.run_until(1_000)
        trial.stop = True  # a response in flight would reveal the member's real progress
        trial.simulation.run_until(1_000)
        drivers = [node.context.driver for node in trial.nodes.values()]
        leading = [(driver, group) for driver in drivers for group in driver.groups.values() if group.leads]
        driver, group = next((driver, group) for driver, group in leading if group.id and group.raw.commit > 2)
        assert group.log.first_index() == 2
        member = next(replica for replica in group.nodes if replica != group.replica)
        assert group.machine.data.published == 0  # type: ignore[attr-defined]
        progress = group.raw.core.progress[member]
        progress.become_probe()
        progress.match, progress.next = 0, group.raw.last_index + 1
        driver.step(group, Message(MessageType.APP_RESP, group.replica, member, group.raw.term))
        assert not group.raw.member_has(member, group.raw.commit)
        trial.simulation.run_until(lambda: group.raw.member_has(member, group.raw.commit), 10_000)


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 1 << 30))
def test_meta_state_recovers_after_random_power_cuts(seed: int) -> None:
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed + 1))
    log = MetaLog()
    machine = MetaMachine(disk.mount(), "/meta", lambda: None)
    machine.recover(log)  # type: ignore[arg-type]
    received_at: set[tuple[int, int]] = set()
    for _ in range(12):
        action = rng.random()
        term = max(machine.term, 1) + (rng.random() < 0.3)
        if action < 0.4:
            first, last = machine.index + 1, machine.index + rng.randint(1, 900)
            term += (last, term) in received_at  # must differ from a snapshot received at this index
            log.entries = {index: logged for index, logged in log.entries.items() if index < first}
            log.entries.update(dict.fromkeys(range(first, last + 1), (term, b"")))
            applied(machine, last, last, term)
        elif action < 0.6 and machine.index > 1:
            snapshot = machine.snapshot()
            machine.write_checkpoint(snapshot)
            if rng.random() < 0.7:  # otherwise the power fails before the checkpoint is recorded
                machine.checkpointed = snapshot.index
                keep = machine.compactable_index
                if keep >= log.first_index():
                    log.mark = (keep, log.term(keep))
                    log.entries = {index: logged for index, logged in log.entries.items() if index > keep}
        elif action < 0.8:
            other = MetaMachine(disk.mount(), "/elsewhere", lambda: None)
            other.index = machine.index
            index = machine.index + rng.randint(1, 2_000)
            applied(other, index, index, term)
            received = RaftSnapshot(index, term, ConfState((1,)), other.state.dump())
            machine.receive(received)
            received_at.add((index, term))
            if rng.random() < 0.4:
                log.mark, log.entries = (index, term), {}
                machine.install(received)
            elif rng.random() < 0.5:  # entries of an older leader reach beyond it: they were never committed
                old = machine.index + 1
                log.entries.update({position: (max(term - 1, 0), b"") for position in range(old, index + 5)})
        if rng.random() < 0.5:
            before, state = machine.index, machine.state.dump()
            disk.power_cut()
            disk.power_on()
            machine = MetaMachine(disk.mount(), "/meta", lambda: None)
            machine.recover(log)  # type: ignore[arg-type]
            assert log.first_index() - 1 <= machine.index <= log.last_index()
            # Recovery may pass the applied index only with a staged snapshot that matches the log, which is committed.
            assert machine.index <= before or machine.term == log.term(machine.index)
            if machine.index == before and machine.index > 1:
                assert machine.state.dump() == state
            elif machine.index < before:
                applied(machine, before, before, log.term(before))


# --- waiting for deletes ----------------------------------------------------------------------------------------------


class FakeData:
    def __init__(self) -> None:
        self.last_intent = 0
        self.open: set[int] = set()
        self.dropped = False
        self.applied = self.published = 0

    def is_dropped(self, _: int) -> bool:
        return self.dropped

    def is_retired(self, _: int, number: int) -> bool:
        return number <= self.last_intent and number not in self.open

    def apply_many(self, first: int, _: list[int], payloads: list[bytes]) -> list[ApplyOutcome]:
        self.applied = first + len(payloads) - 1
        return [ApplyOutcome() for _ in payloads]


def test_delete_waiter_blocks_until_the_delete_is_retired_or_its_database_dropped() -> None:
    async def main() -> None:
        data = FakeData()
        machine = DataMachine(data, lambda: None)  # type: ignore[arg-type]
        waiting = [asyncio.create_task(machine.wait_until_retired(5, 3)) for _ in range(2)]
        dropped = asyncio.create_task(machine.wait_until_retired(6, 9))
        await asyncio.sleep(1)
        assert not any(task.done() for task in waiting)
        data.last_intent, data.open = 3, {3}
        machine.apply(Entries(2, [1], [0], [b"x"]))
        waiting[0].cancel()
        await asyncio.sleep(1)
        assert not waiting[1].done()
        data.open = set()
        machine.apply(Entries(3, [1], [0], [b"x"]))
        await waiting[1]
        assert not dropped.done()
        data.dropped = True
        machine.apply(Entries(4, [1], [0], [b"x"]))
        await dropped
        assert not machine._delete_waiters

    run_virtual(main)


# --- a leader's refusals ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("refusal", "confirmed"), [(CallerError(Status.TIMESERIES_NOT_EXIST, "no series"), True), (Moved("m"), False)]
)
def test_leader_confirms_a_schema_rejection_with_a_read_barrier(refusal: CallerError, confirmed: bool) -> None:
    async def main() -> None:
        barriers = []
        world = world_of(1)

        def validate(_: bytes) -> None:
            if not barriers:
                raise refusal

        async def read_barrier(_: Any, leader_only: bool) -> int:
            barriers.append(leader_only)
            return 1

        def propose(*_: Any) -> list[asyncio.Future[ApplyOutcome]]:
            future: asyncio.Future[ApplyOutcome] = asyncio.get_running_loop().create_future()
            future.set_result(ApplyOutcome("done"))
            return [future]

        group = SimpleNamespace(id=7, leads=True)
        driver = SimpleNamespace(groups={7: group}, read_barrier=read_barrier, propose=propose)
        machines = {7: SimpleNamespace(data=SimpleNamespace(validate=validate), write_delays_ms={})}

        async def admit(*_: Any) -> None:
            """Admit every entry."""

        guard = SimpleNamespace(admit=admit)
        context = context_of(world, settings=SETTINGS, driver=driver, machines=machines)
        serving = WriteServing(context, guard)  # type: ignore[arg-type]
        body = memoryview(GROUP_PREFIX.pack(7) + b"entry")
        if confirmed:
            assert await serving.propose(body, Deadline(world, 1_000)) == "done"
            assert barriers == [True]
            return
        with pytest.raises(type(refusal)):
            await serving.propose(body, Deadline(world, 1_000))
        assert not barriers

    run_virtual(main)


def test_proposal_redirects_to_the_new_leader_after_waiting_for_admission() -> None:
    async def main() -> None:
        group = SimpleNamespace(id=7, leads=True, not_leader=lambda: NotLeader(2, "node 2 leads"))

        async def admit(*_: Any) -> None:
            group.leads = False
            raise CallerError(Status.WRITE_PROCESS_REJECT, "leadership is moving to another node, try again")

        driver, guard = SimpleNamespace(groups={7: group}), SimpleNamespace(admit=admit)
        node = context_of(world_of(1), driver=driver, machines={7: SimpleNamespace(write_delays_ms={})})
        serving = WriteServing(node, guard)  # type: ignore[arg-type]
        with pytest.raises(NotLeader, match="node 2 leads"):
            await serving.propose(memoryview(GROUP_PREFIX.pack(7) + b"entry"), node.deadline(1_000))

    run_virtual(main)


# --- housekeeping -----------------------------------------------------------------------------------------------------


class FakeJob:
    bytes = 1_000

    def __init__(self) -> None:
        self.ran = self.finished = False

    def run(self) -> None:
        self.ran = True

    def finish(self) -> None:
        self.finished = True

    abort = finish


class CheckpointHarness:
    """A `Checkpointer` over fake groups. `pins` holds the log bytes that each replica pins."""

    def __init__(self, machines: dict[int, Any], groups: dict[int, Any], settings: Settings = SETTINGS) -> None:
        self.submitted: list[CompactRecord] = []
        self.pins: list[Any] = []
        self.ended: list[str] = []  # one item per closed cursor
        self.node = context_of(
            world_of(1),
            settings=settings,
            driver=SimpleNamespace(groups=groups),
            log=SimpleNamespace(
                submit=lambda records, _: self.submitted.extend(records),
                bytes_pinned=lambda: 0,
                bytes_written=0,
                has_grown=False,
                pins_old_segment=lambda _: False,
                pins_damaged_segment=list,
                pins_stale_segment=list,
                shrink=lambda: None,
                pins=lambda: self.pins,
            ),
            machines=machines,
        )
        meta = SimpleNamespace(checkpoint_due=False)
        cursors = SimpleNamespace(expire=lambda: None, end_oldest=self.ended.append)
        self.keeper = Checkpointer(self.node, meta, cursors, SimpleNamespace(save=AsyncMock()))  # type: ignore[arg-type]

    def pin(self, replica: int, share: float) -> None:
        """Make a replica pin this fraction of the log's size limit."""
        self.pins = [pin for pin in self.pins if pin.replica != replica]
        self.pins.append(SimpleNamespace(replica=replica, bytes_behind=share * SETTINGS.log_bytes_max))


def machine_of(data: Any, memory_bytes: int = 0, pinned_bytes: int = 0) -> Any:
    """Build a fake state machine whose memtables have the given size."""
    data.store = SimpleNamespace(
        memory_bytes=lambda: memory_bytes,
        unflushed_bytes=lambda: memory_bytes - pinned_bytes,
        pinned_bytes=lambda: pinned_bytes,
        corrupt={},
    )
    data.last_drop = 0
    data.needs_checkpoint = False
    return SimpleNamespace(data=data, replaced=[])


def checkpointed(numbers: list[int]) -> Callable[[int], Awaitable[bool]]:
    """Return a fake checkpoint function that appends each group id to `numbers`."""

    async def checkpoint(number: int) -> bool:
        numbers.append(number)
        return True

    return checkpoint


@pytest.mark.parametrize(("used", "pinned", "ended"), [(0.95, 0.5, 1), (0.95, 0.05, 0), (0.5, 0.5, 0)])
def test_oldest_cursor_is_closed_when_cursors_pin_too_much_memtable_memory(
    used: float, pinned: float, ended: int
) -> None:
    async def main() -> None:
        budget = SETTINGS.memtable_bytes_max
        machine = machine_of(SimpleNamespace(applied=0, published=0), int(used * budget), int(pinned * budget))
        harness = CheckpointHarness({7: machine}, {})
        harness.keeper.checkpoint = checkpointed([])  # type: ignore[method-assign]
        await harness.keeper.run_once()
        assert len(harness.ended) == ended

    run_virtual(main)


@pytest.mark.parametrize(
    ("unflushed", "pinned", "is_flushed"),
    [(0.01, 0.6, False), (0.15, 0.6, False), (0.17, 0.6, True), (0.31, 0, True), (0, 1.2, False), (0.01, 1.2, True)],
)
def test_memtables_that_queries_pin_cause_no_tiny_flushes(unflushed: float, pinned: float, is_flushed: bool) -> None:
    async def main() -> None:
        budget = SETTINGS.memtable_bytes_max
        pinned_bytes = int(pinned * budget)
        data = SimpleNamespace(applied=0, published=0)
        machine = machine_of(data, int(unflushed * budget) + pinned_bytes, pinned_bytes)
        harness = CheckpointHarness({7: machine}, {}, replace(SETTINGS, memtable_flush_bytes=int(0.3 * budget)))
        flushed: list[int] = []
        harness.keeper.checkpoint = checkpointed(flushed)  # type: ignore[method-assign]
        await harness.keeper.run_once()
        assert flushed == ([7] if is_flushed else [])

    run_virtual(main)


def test_a_flush_is_closed_if_the_check_of_free_space_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        harness = CheckpointHarness({7: SimpleNamespace()}, {})
        flush = asyncio.sleep(0)
        monkeypatch.setattr(harness.keeper, "_checkpoint", lambda _: flush)
        monkeypatch.setattr(harness.node.world.files, "free_bytes", Mock(side_effect=OSError("unreadable")))
        with pytest.raises(OSError, match="unreadable"):
            await harness.keeper.checkpoint(7)
        assert inspect.getcoroutinestate(flush) == inspect.CORO_CLOSED

    run_virtual(main)


@pytest.mark.parametrize("crowded", [False, True])
def test_flush_order_is_by_size_or_by_age_when_the_log_is_full(crowded: bool) -> None:
    async def main() -> None:
        machines, groups, flushed = {}, {}, []
        harness = CheckpointHarness(machines, groups, replace(SETTINGS, memtable_flush_bytes=0))
        log = SimpleNamespace(first_index=lambda: 1, last_index=lambda: 0, evict_through=lambda _: None)
        for number, (size, behind) in {7: (9, 0.2), 8: (5, 1.4), 9: (1, 0.9)}.items():
            machines[number] = machine_of(SimpleNamespace(applied=5, published=1), size)
            groups[number] = SimpleNamespace(id=number, replica=10 * number, leads=False, log=log, applied=5)
            harness.pin(10 * number, behind if crowded else 0.0)
        harness.keeper.checkpoint = checkpointed(flushed)  # type: ignore[method-assign]
        await harness.keeper.run_once()
        assert flushed == ([8, 9, 7] if crowded else [7, 8, 9])

    run_virtual(main)


@pytest.mark.parametrize(("lag", "consistency", "taken"), [(11, "mid", False), (10, "mid", True), (11, "weak", True)])
def test_mid_consistency_read_rejects_a_replica_that_lags_too_far(lag: int, consistency: str, taken: bool) -> None:
    async def main() -> None:
        group = SimpleNamespace(id=7, raw=SimpleNamespace(commit=100), applied=100 - lag)
        reading = barrier_at_leader(
            SimpleNamespace(groups={7: group}),  # type: ignore[arg-type]
            7,
            consistency,
            Deadline(world_of(1), 1_000),
            lag_max=10,
        )
        if taken:
            assert await reading is group  # type: ignore[comparison-overlap]
        else:
            with pytest.raises(CallerError, match="is 11 entries behind, max_read_log_lag allows 10"):
                await reading

    run_virtual(main)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 500), st.integers(0, 500), st.booleans()), max_size=30))
def test_log_compaction_keeps_unflushed_and_unreplicated_entries(steps: list[tuple[int, int, bool]]) -> None:
    async def main() -> None:
        published, match, compacted = 0, 0, 0
        settled: list[int] = []
        data = SimpleNamespace(applied=0, published=0)
        here, away = SimpleNamespace(match=10_000, active=True), SimpleNamespace(match=0, active=False)
        status = SimpleNamespace(progress={3: here, 2: away})
        log = SimpleNamespace(first_index=lambda: compacted + 1, last_index=lambda: compacted, term=lambda _: 1)
        log.evict_through = settled.append
        raw = SimpleNamespace(status=lambda: status, term=1)
        group = SimpleNamespace(id=7, replica=3, leads=True, log=log, raw=raw, applied=2_000)
        harness = CheckpointHarness({7: machine_of(data)}, {7: group})
        for more, matched, leads in steps:
            published, match = published + more, match + matched
            data.published, status.progress[2].match, group.leads = published, match, leads
            data.applied = published
            if not leads:
                harness.keeper.apply_low_water({"7": (match, 10_000)})
            await harness.keeper.run_once()
            assert settled.pop() <= min(match, 2_000)  # the cache keeps them too
            for record in harness.submitted:
                assert compacted < record.index <= min(published, match)
                compacted = record.index
            harness.submitted.clear()

    run_virtual(main)


def test_full_log_is_compacted_past_an_absent_member() -> None:
    async def main() -> None:
        here, away = SimpleNamespace(match=900, active=True), SimpleNamespace(match=5, active=True)
        status = SimpleNamespace(progress={3: here, 2: away})
        log = SimpleNamespace(
            first_index=lambda: 1, last_index=lambda: 0, term=lambda _: 1, evict_through=lambda _: None
        )
        raw = SimpleNamespace(status=lambda: status, term=1)
        group = SimpleNamespace(id=7, replica=3, leads=True, log=log, raw=raw, applied=2_000)
        data = SimpleNamespace(applied=800, published=800)
        harness = CheckpointHarness({7: machine_of(data)}, {7: group})

        async def compacted() -> list[int]:
            await harness.keeper.run_once()
            return [record.index for record in harness.submitted]

        assert await compacted() == []
        away.active = False
        await asyncio.sleep(10)
        assert await compacted() == [], "there is room for what it lacks"
        harness.pin(3, 1.5)
        away.active = True
        assert await compacted() == [5], "it is slow, not away"
        away.active = False
        await asyncio.sleep(10)
        assert await compacted() == [5, 800]
        away.active, data.applied, data.published = True, 850, 850
        assert await compacted() == [5, 800], "it is waited for again"
        harness.pin(3, 2.5)
        assert await compacted() == [5, 800, 850], "not for ever"

    run_virtual(main)


def test_flush_completes_after_its_caller_is_cancelled() -> None:
    async def main() -> None:
        jobs = [FakeJob() for _ in range(5)]
        published: list[int] = []
        store = SimpleNamespace(
            memory_bytes=lambda: 0, unflushed_bytes=lambda: 0, pinned_bytes=lambda: 0, collect_garbage=lambda: 0
        )
        store.corrupt, store.is_repairing = {}, False
        checkpoint = SimpleNamespace(jobs=list(jobs), index=1)
        data = SimpleNamespace(
            number=7,
            store=store,
            freeze=lambda: checkpoint,
            publisher=lambda _: lambda: published.append(1),
            applied=1,
            published=1,
            last_drop=0,
            needs_checkpoint=False,
        )
        machine = SimpleNamespace(data=data, members=None, members_index=0, members_known=True, replaced=[])
        harness = CheckpointHarness({7: machine}, {})
        running = asyncio.create_task(harness.node.runner.run("checkpoints"))
        flush = asyncio.create_task(harness.node.send(1, FLUSH, FlushRequest(None), 10_000))
        await asyncio.sleep(0.001)
        flush.cancel()
        await asyncio.gather(flush, return_exceptions=True)
        await asyncio.sleep(1)
        assert all(job.ran and job.finished for job in jobs)
        assert published == [1]
        await harness.node.send(1, FLUSH, FlushRequest(None), 10_000)
        assert published == [1, 1]
        running.cancel()

    run_virtual(main)


def test_cancelled_checkpoint_finishes_all_its_flush_jobs() -> None:
    async def main() -> None:
        jobs = [FakeJob() for _ in range(3)]
        store = SimpleNamespace(corrupt={}, is_repairing=False)

        def publisher(_: object) -> Callable[[], None]:
            running.cancel()
            return lambda: None

        checkpoint = SimpleNamespace(jobs=list(jobs), index=1)
        data = SimpleNamespace(number=7, store=store, freeze=lambda: checkpoint, publisher=publisher)
        machine = SimpleNamespace(data=data, members=None, members_index=0, members_known=True, replaced=[])
        harness = CheckpointHarness({7: machine}, {})
        running = asyncio.create_task(harness.keeper.checkpoint(7))
        (outcome,) = await asyncio.gather(running, return_exceptions=True)
        assert isinstance(outcome, asyncio.CancelledError)
        assert all(job.finished for job in jobs)

    run_virtual(main)


# --- reconcilers ------------------------------------------------------------------------------------------------------


def reconcilers(
    register: Callable[[], Awaitable[None]], drop: Callable[[], Awaitable[None]] | None = None, **parts: Any
) -> Reconcilers:
    """Build the reconcilers of a node that runs `register` and, if given, `drop` for a dropped database."""

    async def propose_when_ready(*_: Any) -> None:
        assert drop is not None
        await drop()

    state = SimpleNamespace(
        bootstrapped=True,
        registry=SimpleNamespace(all_set_aside=list),
        databases=lambda dropping, **_: [SimpleNamespace(id=9, path="root.sg", changed=40, dropping=dropping)],
        owner_of_slot=lambda _: (SimpleNamespace(id=7), 1),
        slot_map=SimpleNamespace(schema_slot_of=len),
    )
    node = context_of(
        world_of(1),
        driver=SimpleNamespace(groups={}, idle=IdleRounds(100, float)),
        meta=SimpleNamespace(state=state, leads=drop is not None),
        proposals=SimpleNamespace(propose_when_ready=propose_when_ready),
        **parts,
    )
    registration = SimpleNamespace(register=register, identify_cluster=AsyncMock())
    return Reconcilers(node, registration, None)  # type: ignore[arg-type]


def test_slow_reconciler_does_not_block_the_others() -> None:
    async def main() -> None:
        done: list[str] = []
        waiting = 0

        async def slow() -> None:
            nonlocal waiting
            waiting += 1
            try:
                await asyncio.sleep(5)
            finally:
                waiting -= 1
            done.append("slow")
            raise CallerError(Status.NO_LEADER, "no majority")

        async def quick() -> None:
            done.append("quick")

        runner = reconcilers(quick, slow)
        running = asyncio.create_task(runner.run())
        await asyncio.sleep(1)
        runner.wake()
        await asyncio.sleep(0.1)
        assert "slow" not in done
        assert done.count("quick") >= 10
        await asyncio.sleep(10)
        assert done.count("slow") == 2
        assert waiting == 1
        await cancel_and_wait(running)
        assert not waiting

    run_virtual(main)


def test_reconciler_runs_again_if_woken_during_a_step() -> None:
    async def main() -> None:
        began: list[float] = []
        loop = asyncio.get_running_loop()

        async def step() -> None:
            began.append(loop.time())
            await asyncio.sleep(0.02)

        runner = reconcilers(step)
        running = asyncio.create_task(runner.run())
        await asyncio.sleep(0.01)
        runner.wake()
        await asyncio.sleep(0.05)
        assert len(began) == 2
        running.cancel()

    run_virtual(main)


def test_a_step_that_fails_unexpectedly_is_reported_and_repeated_ever_more_rarely() -> None:
    async def main() -> None:
        async def broken() -> None:
            raise InvariantViolation("7 is not 8")

        stops: list[BaseException] = []
        tasks = NodeTasks(world_of(1).clock, Random(1), stops.append)
        running = asyncio.create_task(reconcilers(broken, tasks=tasks).run())
        await asyncio.sleep(31)
        await cancel_and_wait(running)
        ((name, failures),) = tasks.failures.items()
        assert (stops, name.startswith("reconciliation"), failures.count in (5, 6)) == ([], True, True)

    run_virtual(main)
