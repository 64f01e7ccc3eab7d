"""Slots move between groups while clients write and read; whole nodes in the simulation."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import crc32c
import pytest

from iotdb_cluster.cluster.membership.reconcilers import Reconcilers
from iotdb_cluster.cluster.slot_moves import moves, source, target
from iotdb_cluster.cluster.slot_moves.file_copy import ListedFile
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.data.moves import MoveReady
from iotdb_cluster.meta import commands
from iotdb_cluster.storage import MoveStage
from tests.simulator.client import SimulatedClient
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import NAMES, PARTITION_MS
from tests.simulator.world import Simulation
from tests.support.simulated_cluster import Trial

MOVED_MS = 60_000


class Moves(Trial):
    """Three simulated nodes with client workloads, and methods to start and observe slot moves."""

    purpose = "moves"

    def __init__(self, seed: int, replication: int = 3) -> None:
        self.time = 0
        self.stop = False
        self.failed: list[tuple[int, CallerError]] = []  # with the node that returned the error
        self.killed = 0
        self.stall_ms = 0.0  # the longest insert through a node that was not killed
        self.reads = 0
        super().__init__(seed, replication=replication)

    # --- clients ------------------------------------------------------------------------------------------------------

    async def write(self, count: int, node: int, partitions: int = 3) -> None:
        session = self.client(node, 30_000)
        for _ in range(count):
            self.time += 1
            device = f"root.move{self.time % 3}.d"
            timestamp = (self.time * 7) % (partitions * PARTITION_MS)
            await self._insert(session, node, f"{device}.s1", timestamp, float(self.time))
        session.disconnect()

    async def _insert(self, session: SimulatedClient, node: int, series: str, at: int, value: float) -> None:
        began_ms = self.simulation.now_ms
        try:
            await self.written.insert(session, series, at, value)
        except CallerError as error:
            self.failed.append((node, error))
        if node != self.killed:
            self.stall_ms = max(self.stall_ms, self.simulation.now_ms - began_ms)

    async def load(self, node: int) -> None:
        """Write points and check that all acknowledged ones are readable, until `stop` is set."""
        session = self.client(node, 30_000)
        series = f"root.load{node}.d.s1"
        acknowledged = self.written.acknowledged.setdefault(series, {})
        timestamp = 0
        while not self.stop:
            timestamp += 1
            await self._insert(session, node, series, (timestamp * 37) % 3_000, float(timestamp))
            floor = dict(acknowledged)
            try:
                stored = await session.points(series)
            except CallerError as error:
                self.failed.append((node, error))
                await asyncio.sleep(0.05)
                continue
            self.reads += 1
            for time, value in floor.items():
                uncertain = self.written.maybe.get(series, {}).get(time, value)
                assert stored.get(time) in (value, uncertain), (series, time, value, stored.get(time))
            if timestamp % 7 == 0:
                await self._count(session, node, series, len(floor))
            await asyncio.sleep(0.01)
        session.disconnect()

    async def _count(self, session: SimulatedClient, node: int, series: str, least: int) -> None:
        device, _, name = series.rpartition(".")
        try:
            rows = await session.query(f"SELECT count({name}) FROM {device}")
        except CallerError as error:
            self.failed.append((node, error))
        else:
            assert rows[0][1][0] >= least, (rows, least)

    # --- moves --------------------------------------------------------------------------------------------------------

    def phase(self, move: int) -> str:
        """Return a move's current phase, or "over" once the meta group has decided it."""
        if self.is_over(move):
            return "over"
        for node in self.built():
            for progress in node.slot_moves.moves.progress():
                if progress.move == move:
                    return progress.phase
        return ""

    def held(self, group: int) -> list[int]:
        """Return the slots of a group that are not empty."""
        return sorted(self.machines(self.leader(group))[group].data.slot_usage())

    def begin(self, source_group: int, target_group: int, slots: list[int]) -> int:
        if self.state().change is None:
            self.decide(commands.Rebalance([(source_group, target_group, slots)]))
        try:
            value = self.decide(commands.BeginMove(source_group, target_group, slots))
        except CallerError:  # the meta group's leader also executes the rebalance, and can be first
            for move in self.state().moves:
                if (move.target, sorted(slot for slot, _ in move.slots)) == (target_group, sorted(slots)):
                    return move.id
            raise
        return int(value["move"])

    def crash_at(self, move: int, phase: str, victim: str, power_cut: bool = True) -> int:
        """Wait for a move to reach a phase or end, crash the leader that `victim` names, and return its node."""
        self.simulation.run_until(lambda: self.phase(move) in (phase, "over"), MOVED_MS)
        state = self.state().move(move)
        group = 0 if victim == "meta" or state is None else state.source if victim == "giver" else state.target
        dead = self.leader(group) or 1
        self.killed = dead
        self.crash(dead, power_cut=power_cut)
        return dead

    def end_load(self, clients: list[Any]) -> None:
        self.stop = True
        self.simulation.run_until(lambda: all(client.done() for client in clients), MOVED_MS)

    def until_over(self, move: int) -> None:
        self.simulation.run_until(lambda: self.is_over(move), MOVED_MS)

    def is_over(self, move: int) -> bool:
        """Return whether any node has applied both the start of a move and its decision."""
        metas = [node.context.meta for node in self.built()]
        return any(meta.index > move and meta.state.move(move) is None for meta in metas)

    def until_settled(self) -> None:
        for _ in range(MOVED_MS // 200):
            if self.settled():
                return
            self.simulation.run_until(200)
        raise AssertionError("a group's log lacks what meta has decided")

    def settled(self) -> bool:
        """Return whether every replica has applied all slot decisions of the meta group."""
        state = self.state()
        for number in self.numbers:
            if not self.is_up(number):
                return False
            for group, machine in self.machines(number).items():
                data = machine.data
                if data.imports() or data.outgoing_moves() or data.stages() or data.store.corrupt:
                    return False
                for slot in state.table.slots_of(group):
                    if data.slot_epoch(slot) != state.table.owner(slot)[1]:
                        return False
        return True

    def verify(self) -> None:
        self.until_serving()
        self.until_settled()
        super().verify()


@pytest.mark.slow
@pytest.mark.parametrize("replication", [1, 3])
def test_slots_move_with_all_their_data(replication: int) -> None:
    with Moves(1, replication) as trial:
        trial.run(trial.write(200, 1))
        for source_group in (1, 2, 3):
            target_group = source_group % 3 + 1
            held = trial.held(source_group)
            if not held:
                continue
            empty = [slot for slot in trial.state().table.slots_of(source_group) if slot not in held][:500]
            for slots in (held, empty):
                move = trial.begin(source_group, target_group, slots)
                trial.until_over(move)
                assert all(trial.state().table.owner(slot)[0] == target_group for slot in slots)
            trial.run(trial.write(50, 2))
        assert not trial.failed
        trial.verify()


def test_a_file_of_another_replica_is_refetched_if_its_checksum_differs() -> None:
    """A slot move fetches a staged file again if the source's checksum differs.

    Files of different replicas can have the same name and size, so only the checksum distinguishes them.
    """
    disk = SimulatedDisk()
    stage = MoveStage(disk, "/d/moves/5")
    stage.begin([])
    file = disk.open(f"{stage.make_shard_directory('7.0.1')}/1.chunk", create=True)
    file.write(0, b"first replica")
    file.sync()
    file.close()
    own = ListedFile(0, "1.chunk", 13, crc32c.crc32c(b"first replica"))
    other = ListedFile(0, "1.chunk", 13, crc32c.crc32c(b"other replica"))
    staged = target._StagedFiles()
    assert target._missing_files(stage, staged, [own], ["7.0.1"]) == []
    assert target._missing_files(stage, staged, [other], ["7.0.1"]) == [(other, "/d/moves/5/7.0.1/1.chunk")]
    assert target._missing_files(stage, target._StagedFiles(), [other], ["7.0.1"])


def test_a_majority_including_the_leader_must_agree_on_the_staged_checksum() -> None:
    def agreed(*responses: tuple[int, int | None]) -> int | None:
        round_ = moves._CopyRound(world, [1, 2, 3], 1, messages.MoveProgress(5, 1, 2, 1))
        for node, checksum in responses:
            round_.record_progress(node, messages.FetchProgress(checksum is not None, 9, 4, 4, False, checksum))
        return round_.agreed_checksum

    simulation = Simulation(1)
    world = simulation.world("client")
    assert agreed((1, 77)) is None
    assert agreed((1, 77), (2, None)) is None
    assert agreed((1, 77), (2, 78)) is None
    assert agreed((2, 77), (3, 77)) is None
    assert agreed((1, None), (2, 77), (3, 77)) is None
    assert agreed((1, 77), (3, 77)) == 77
    assert agreed((1, 77), (2, 78), (3, 77)) == 77
    simulation.close()


def test_backup_waits_until_decided_slot_moves_are_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A backup waits until the data groups have applied all decided slot moves.

    Until the target owns the slots, the source may already have dropped them, and no copy would contain them.
    """
    held_up = [False]
    reconcile = Reconcilers._reconcile_slots

    async def held_reconcile(self: Reconcilers, group: Any) -> bool:
        return True if held_up[0] else await reconcile(self, group)

    monkeypatch.setattr(Reconcilers, "_reconcile_slots", held_reconcile)

    with Moves(4) as trial:
        trial.run(trial.write(60, 1))
        source_group = max((1, 2, 3), key=lambda group: len(trial.held(group)))
        held_up[0] = True
        trial.until_over(trial.begin(source_group, source_group % 3 + 1, trial.held(source_group)))
        trial.send_command(1, "backup", directory="/backup")
        trial.simulation.run_until(3_000)
        assert not trial.send_command(1, "job")["ended"]
        held_up[0] = False
        trial.simulation.run_until(3_000)
        job = trial.send_command(1, "job")
        assert (job["ended"], job["failure"]) == (True, ""), job


PHASES = ("copying", "fenced: schema and request ids", "fenced: last files", "decision", "over")
VICTIMS = ("giver", "receiver", "meta")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "victim"),
    [("copying", "giver"), (PHASES[1], "receiver"), (PHASES[2], "giver"), ("decision", "meta"), ("over", "receiver")],
)
def test_leader_crash_in_any_phase_of_a_slot_move_loses_no_data(phase: str, victim: str) -> None:
    """A leader crash in any phase of a slot move loses no data.

    A participating leader crashes in the given phase. Clients of other nodes see only a pause.
    """
    with Moves(10 * PHASES.index(phase) + VICTIMS.index(victim)) as trial:
        trial.run(trial.write(120, 1))
        clients = [trial.simulation.spawn(trial.load(number)) for number in (1, 2, 3)]
        trial.simulation.run_until(1_000)
        source_group = max((1, 2, 3), key=lambda group: len(trial.held(group)))
        move = trial.begin(source_group, source_group % 3 + 1, trial.held(source_group))
        dead = trial.crash_at(move, phase, victim, power_cut=False)
        trial.until_over(move)
        trial.simulation.run_until(1_000)
        trial.restart(dead)
        trial.simulation.run_until(1_000)
        trial.end_load(clients)
        assert trial.reads > 50
        trial.verify()
        assert trial.stall_ms < 2_500
        assert not [error for node, error in trial.failed if node != dead]


def test_ready_move_is_not_restaged_when_its_decision_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slot move that is ready does not copy its files again when its decision is retried.

    The decision may take effect although its response is lost. Restaging then would leave shards without files.
    """
    finals: list[bool] = []
    decisions: list[str] = []
    round_, decide = moves.SlotMoves._run_round, moves.SlotMoves._decide

    async def watched(self: moves.SlotMoves, *args: Any, final: bool, **how: Any) -> Any:
        finals.append(final)
        return await round_(self, *args, final=final, **how)

    async def unheard(self: moves.SlotMoves, move: Any, to: str) -> None:
        decisions.append(to)
        if len(decisions) < 4:
            raise OutcomeUnknown("meta does not answer")
        await decide(self, move, to)

    monkeypatch.setattr(moves.SlotMoves, "_run_round", watched)
    monkeypatch.setattr(moves.SlotMoves, "_decide", unheard)
    with Moves(3) as trial:
        trial.run(trial.write(60, 1))
        source_group = max((1, 2, 3), key=lambda group: len(trial.held(group)))
        trial.until_over(trial.begin(source_group, source_group % 3 + 1, trial.held(source_group)))
        assert decisions == ["receiver"] * 4
        assert finals.count(True) == 1
        trial.verify()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("MOVE_SEEDS", "2"))))
def test_repeated_slot_moves_under_random_faults_lose_no_data(seed: int) -> None:
    """Repeated slot moves under random faults lose no data.

    Set MOVE_SEEDS=n in the environment to run more seeds.
    """
    with Moves(1_000 + seed, replication=3 if seed % 3 else 2) as trial:
        rng = trial.random
        trial.run(trial.write(120, 1))
        clients = [trial.simulation.spawn(trial.load(number)) for number in (1, 2, 3)]
        for _ in range(3):
            sources = [group for group in (1, 2, 3) if trial.held(group)]
            source_group = rng.choice(sources)
            target_group = rng.choice([group for group in (1, 2, 3) if group != source_group])
            held = trial.held(source_group)
            move = trial.begin(source_group, target_group, rng.sample(held, rng.randrange(1, len(held) + 1)))
            fault = rng.choice(("crash", "crash", "block", "cut", "cancel", "none"))
            dead = 0
            if fault == "crash":
                dead = trial.crash_at(move, rng.choice(PHASES), rng.choice(VICTIMS), power_cut=bool(rng.randrange(2)))
            elif fault in ("block", "cut"):
                trial.simulation.run_until(rng.randrange(200))
                first, other = rng.sample(NAMES, 2)
                trial.simulation.network.block(first, other)
                if fault == "cut":
                    trial.simulation.network.block(other, first)
            elif fault == "cancel":
                trial.simulation.run_until(rng.randrange(100))
                trial.decide(commands.EndMove(move, "giver"))
            trial.simulation.run_until(rng.randrange(1_500))
            trial.simulation.network.heal()
            if dead:
                trial.restart(dead)
            trial.until_over(move)
            trial.until_serving()
            trial.until_settled()
        trial.end_load(clients)
        trial.verify()


@pytest.mark.slow
def test_writes_to_moving_slots_are_throttled_until_the_move_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writes to moving slots are throttled until the move ends.

    The copy rounds never shrink, so the source delays writes to the moving slots more and more.
    """
    monkeypatch.setattr(moves, "MOVE_ROUND_BYTES", 0)
    monkeypatch.setattr(moves, "MOVE_ROUNDS_MAX", 6)
    monkeypatch.setattr(moves, "SHRINK_RATIO_MAX", -1.0)
    fetch = target.MoveTarget._fetch

    async def slowly(self: Any, state: Any, *how: Any) -> int:
        await asyncio.sleep(0 if state.round.final else 1.2 * source.FLUSH_MS / 1000)  # each has something to fetch
        return await fetch(self, state, *how)

    monkeypatch.setattr(target.MoveTarget, "_fetch", slowly)
    waits: set[float] = set()
    with Moves(1) as trial:
        clients = [trial.simulation.spawn(trial.load(node)) for node in (1, 2)]
        trial.simulation.run_until(2_000)
        source_group = max((1, 2, 3), key=lambda group: len(trial.held(group)))
        slots = trial.held(source_group)
        move = trial.begin(source_group, source_group % 3 + 1, slots)
        while not trial.is_over(move):
            trial.simulation.run_until(20)
            for number in trial.nodes:
                slowed = trial.machines(number)[source_group].write_delays_ms
                assert not slowed or trial.leader(source_group) == number
                assert set(slowed) <= set(slots)
                waits.update(slowed.values())
        assert max(waits) >= 100, waits
        assert sorted(waits) == [25 * 2**n for n in range(len(waits))]
        trial.simulation.run_until(500)
        assert not any(trial.machines(number)[source_group].write_delays_ms for number in trial.nodes)
        trial.end_load(clients)
        assert not trial.failed
        trial.verify()


@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 2, 3])
def test_delayed_ready_entry_does_not_commit_an_incomplete_stage(monkeypatch: pytest.MonkeyPatch, voters: int) -> None:
    """A delayed ready entry does not complete a slot move whose staged files are incomplete.

    The target's leader gives up on its ready entry and restages. The entry commits once `voters` nodes restage.

    If the move were decided then, they would own shards without files while the source dropped them.
    """
    late: list[asyncio.Task[None]] = []
    again: list[str] = []  # stages modified after the proposal
    propose, lacking = moves.SlotMoves._propose, target._missing_files

    async def once_more(work: Any) -> None:
        while len(again) < voters:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        await work

    async def heard_late(self: moves.SlotMoves, number: int, body: Any) -> None:
        if isinstance(body, MoveReady) and not late:
            late.append(asyncio.create_task(once_more(propose(self, number, body))))
            raise OutcomeUnknown("nobody answers")
        await propose(self, number, body)

    def watched(stage: MoveStage, *how: Any) -> Any:
        missing = lacking(stage, *how)
        if late:
            again.append(stage.directory)
        return missing

    monkeypatch.setattr(moves.SlotMoves, "_propose", heard_late)
    monkeypatch.setattr(target, "_missing_files", watched)
    with Moves(3) as trial:
        trial.run(trial.write(60, 1))
        source_group = max((1, 2, 3), key=lambda group: len(trial.held(group)))
        trial.until_over(trial.begin(source_group, source_group % 3 + 1, trial.held(source_group)))
        assert late[0].done()
        trial.verify()


@pytest.mark.slow
@pytest.mark.parametrize("silent", ["giver", "receiver"])
def test_move_without_a_leader_reports_why_it_waits_and_does_not_block_others(silent: str) -> None:
    """A slot move whose group has no leader reports why it waits, and does not block other moves.

    With one replica per group, only the crashed node's group has no leader.
    """
    with Moves(1, replication=1) as trial:
        trial.run(trial.write(60, 1))
        down, up, other = trial.leader(1), trial.leader(2), trial.leader(3)
        assert (down, up, other) == (1, 2, 3)
        source_group, target_group = (1, 2) if silent == "giver" else (2, 1)
        slots, other_slots = trial.held(source_group)[:3], list(trial.state().table.slots_of(3)[:5])
        trial.crash(1)
        trial.simulation.run_until(3_000)
        move = trial.begin(source_group, target_group, slots)
        trial.simulation.run_until(3_000)
        (progress,) = [progress for progress in trial.send_command(3, "migration")["moves"] if progress["move"] == move]
        assert progress["waits_for"], progress
        assert (
            "group 1" in progress["waits_for"] or "node1" in progress["waits_for"] or "node 1" in progress["waits_for"]
        ), progress
        trial.until_over(trial.begin(3, 2, other_slots))  # another move comes to its end meanwhile
        assert {trial.state().table.owner(slot)[0] for slot in other_slots} == {2}
        assert trial.run(trial.client(2).query("SHOW STORAGE GROUP"), 10_000)
        trial.restart(1)
        trial.until_over(move)
        assert {trial.state().table.owner(slot)[0] for slot in slots} == {target_group}
        trial.verify()
