"""A replica that fell behind the log catches up by snapshot, despite crashes during the transfer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from iotdb_cluster.cluster.replicas import snapshots, staging
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.replicas.staging import SnapshotFile, SnapshotStage, live_directory
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.raft import RaftSnapshot
from iotdb_cluster.runtime.world import FileSystem, Pool, make_durable_directories, replace_file
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.simulator.world import SimulatedWorkers
from tests.support.simulated_cluster import Trial
from tests.support.store_contents import copy_of

LOG_BYTES_MAX = 512 * KIB
LOG_SEGMENT_BYTES = 128 * KIB


class SnapshotTrial(Trial):
    """Three simulated nodes with small logs, which receive points for two databases."""

    purpose = "snapshots"

    def __init__(self, seed: int) -> None:
        self.count = 0
        super().__init__(seed, log_segment_bytes=LOG_SEGMENT_BYTES, log_bytes_max=LOG_BYTES_MAX)

    async def _write(self, node: int, count: int) -> None:
        client = self.client(node)
        for _ in range(count):
            self.count += 1
            series = f"root.snap{self.count % 2}.d{self.count % 3}.s1"
            await self.written.insert(client, series, self.count * 7, float(self.count))
        client.disconnect()

    def write(self, count: int, nodes: tuple[int, ...] = (1, 2)) -> None:
        for _ in range(count // 50):
            batches = [self.simulation.spawn(self._write(node, 50 // len(nodes))) for node in nodes]
            self.until(lambda batches=batches: all(batch.done() for batch in batches))

    def fall_behind(self, away: int, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Crash a node, write until the entries it needs are compacted, and check that the other logs stay bounded."""
        before = {group.id: group.raw.last_index for group in self.nodes[away].replicas()}
        self.crash(away)
        here = tuple(number for number in self.numbers if number != away)
        self.simulation.run_until(4_000)
        meanwhile()
        for _ in range(60):
            self.write(50, here)
            self.simulation.run_until(500)
            if all(self.is_compacted_past(number, index) for number, index in before.items() if number):
                break
        else:
            raise AssertionError("the logs keep what the node lacks")
        self.simulation.run_until(7_000)  # log size triggers a checkpoint at most every 5 s
        for number in here:
            assert self.nodes[number].context.log.bytes_pinned() <= LOG_BYTES_MAX + 2 * LOG_SEGMENT_BYTES

    def is_compacted_past(self, group: int, index: int) -> bool:
        """Return whether every running replica of a group has compacted the entry after `index`."""
        return all(replica.log.first_index() > index + 1 for replica in self.groups(group).values())

    def installed(self, number: int) -> list[int]:
        """Return the data groups of a node that run from a received snapshot."""
        machines = self.machines(number)
        return sorted(group for group, machine in machines.items() if machine.data.directory[-20:].isdigit())


@pytest.mark.slow
def test_a_node_that_fell_behind_catches_up_by_snapshots() -> None:
    with SnapshotTrial(1) as trial:
        trial.write(100)
        trial.fall_behind(3)
        trial.restart(3)
        trial.write(50)
        trial.verify()
        assert trial.installed(3) == [1, 2, 3]
        # Installed snapshots survive a restart, and the node can then send snapshots itself.
        trial.crash(3)
        trial.restart(3)
        trial.verify()
        trial.fall_behind(1)
        trial.restart(1)
        trial.verify()
        assert trial.installed(1) == [1, 2, 3]


def test_a_node_is_ready_but_has_not_caught_up_until_its_snapshots_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    def withhold(*_: object) -> bytes:
        raise CallerError(Status.TIME_OUT, "the file is withheld")

    with SnapshotTrial(1) as trial:
        trial.write(20)
        trial.fall_behind(3)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "read_source", withhold)
            trial.restart(3)
            trial.until_serving()
            assert trial.run(trial.nodes[3].unready_reason()) == ""
            assert trial.run(trial.nodes[3].catch_up_reason()).endswith("are catching up: 1, 2, 3")
        trial.verify()
        assert trial.run(trial.nodes[3].catch_up_reason()) == ""


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "SNAPSHOT_PIECE_BYTES", 512)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("seed", [2, 3])
def test_snapshot_transfer_survives_repeated_power_cuts_at_the_receiver(seed: int) -> None:
    with SnapshotTrial(seed) as trial:
        trial.write(50)
        simulation = trial.simulation
        disk = trial.disk(3)
        for _ in range(4):
            trial.fall_behind(3)
            for _cut in range(3):
                disk.cut_at = disk.calls + trial.random.randrange(30, 400)
                trial.restart(3)
                simulation.run_until(8_000)
                if trial.is_up(3):
                    break
                disk.cut_at = None
            disk.cut_at = None
            if not trial.is_up(3):
                trial.restart(3)
            trial.write(50)
            trial.verify()
            assert trial.installed(3) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
def test_snapshot_transfer_survives_a_sender_crash() -> None:
    with SnapshotTrial(4) as trial:
        trial.write(50)
        disk = trial.disk(3)

        def staged() -> set[str]:
            """Return the staged snapshot files that are complete."""
            return {path for path, _ in disk.files("/data/data") if ".stage/" in path and not path.endswith(".part")}

        for _ in range(3):
            trial.fall_behind(3)
            before = staged()
            trial.restart(3)
            trial.until(lambda before=before: staged() - before, 30_000)
            for number in (1, 2):
                trial.crash(number)
                trial.simulation.run_until(trial.random.uniform(0, 1_500))
                trial.restart(number)
            trial.verify()
            assert trial.installed(3)  # other groups may have caught up from a log


@pytest.mark.slow
def test_snapshot_transfer_completes_despite_dropped_connections() -> None:
    with SnapshotTrial(5) as trial:
        trial.write(50)
        trial.fall_behind(3)
        trial.restart(3)
        for _ in range(20):
            trial.simulation.run_until(trial.random.uniform(5, 300))
            trial.simulation.network.drop_connections("node3")
        trial.verify()
        assert trial.installed(3) == [1, 2, 3]


@pytest.mark.slow
def test_deletes_and_drops_reach_a_member_by_its_snapshot() -> None:
    statements = (
        "DELETE FROM root.snap0.d1.s1 WHERE time <= 400",
        "DELETE TIMESERIES root.snap1.d2.s1",
        "DELETE STORAGE GROUP root.gone",
        "CREATE TIMESERIES root.snap0.d9.s2 WITH DATATYPE=INT32, ENCODING=RLE",
    )
    with SnapshotTrial(8) as trial:

        async def change() -> None:
            client = trial.client(1, 30_000)
            for statement in statements:
                await client.execute(statement)
            client.disconnect()
            points = trial.written.acknowledged
            points["root.snap0.d1.s1"] = {t: value for t, value in points["root.snap0.d1.s1"].items() if t > 400}
            del points["root.snap1.d2.s1"]  # what is written from here on is a new series

        async def doomed() -> None:
            client = trial.client(2)
            for time in range(0, 20_000, 1_000):
                await client.insert("root.gone.d", "s1", time, 1.0)
            client.disconnect()

        trial.write(200)
        trial.run(doomed())
        trial.write(100)
        trial.fall_behind(3, lambda: trial.run(change()))
        trial.restart(3)
        trial.verify()
        assert trial.installed(3) == [1, 2, 3]


def watch_meta_writes(patch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """Return a list that records each meta checkpoint's index and whether a worker wrote it."""
    run, stage, receive = SimulatedWorkers.run, MetaMachine.write_checkpoint, MetaMachine.receive
    writes: list[tuple[int, bool]] = []
    working = False

    async def run_noted(self: SimulatedWorkers, work: Callable[..., Any], *args: Any, pool: Pool = Pool.UPKEEP) -> Any:
        def in_worker() -> Any:
            nonlocal working
            working = True
            try:
                return work(*args)
            finally:
                working = False

        return await run(self, in_worker, pool=pool)

    def noted(write: Callable[[MetaMachine, RaftSnapshot], None]) -> Callable[[MetaMachine, RaftSnapshot], None]:
        def write_noted(self: MetaMachine, snapshot: RaftSnapshot) -> None:
            writes.append((snapshot.index, working))
            write(self, snapshot)

        return write_noted

    patch.setattr(SimulatedWorkers, "run", run_noted)
    patch.setattr(MetaMachine, "write_checkpoint", noted(stage))
    patch.setattr(MetaMachine, "receive", noted(receive))
    return writes


def test_lagging_meta_replica_catches_up_by_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lagging replica of the meta group catches up from a snapshot.

    The received snapshot must be written by a worker, like the node's own checkpoints.
    """
    written = watch_meta_writes(monkeypatch)
    with SnapshotTrial(6) as trial:
        trial.write(50)
        before = trial.groups(0)[3].machine.index
        trial.crash(3)
        client = trial.client(1)

        async def more_groups() -> None:
            for number in range(5):
                await trial.written.insert(client, f"root.more{number}.d.s1", 7, 1.0)

        trial.run(more_groups())
        meta = trial.groups(0)[trial.leader(0)]
        for _ in range(40):
            trial.write(100)
            trial.simulation.run_until(1_000)
            if meta.log.first_index() > before + 1:
                break
        assert meta.log.first_index() > before + 1, "the meta log is compacted beyond what node 3 has"
        trial.restart(3)
        trial.verify()
        state = trial.groups(0)[3].machine.state
        assert {group.path for group in state.databases()} >= {f"root.more{number}" for number in range(5)}
        received = trial.groups(0)[3].log.compacted[0]
        assert received > before
        assert (received, True) in written
        assert all(in_worker for _, in_worker in written)


# --- the disk loses power at every single call ------------------------------------------------------------------------

BASE = "/data/group-1-1-7"
MARK = "/data/mark"
PIECE_BYTES = 64  # splits every file into several pieces


class Source:
    """The files of a snapshot of a group that has points, and a digest of the group at its index."""

    def __init__(self) -> None:
        with SnapshotTrial(7) as trial:
            trial.write(300)
            trial.simulation.run_until(1_000)
            machine = trial.machines(1)[1]
            machine.data.checkpoint_now()
            checkpoint = machine.data.read_checkpoint()
            copy = copy_of(machine.data.store, *checkpoint)
            files = trial.disk(1).mount()
            self.index, self.term = copy.index, copy.term
            self.digest = machine.data.digest()
            self.files = [
                (SnapshotFile(f.path, f.size, f.crc32c), f.read(files, 0, f.size)) for f in copy.snapshot_files()
            ]
            copy.release()
        assert any(file.path.endswith(".chunk") for file, _ in self.files)

    def pieces(self, have: list[int]) -> Iterator[tuple[int, int, bytes]]:
        for number, ((file, data), here) in enumerate(zip(self.files, have, strict=True)):
            for offset in range(here, file.size, PIECE_BYTES):
                yield number, offset, data[offset : offset + PIECE_BYTES]


def receive(files: FileSystem, source: Source) -> int:
    """Stage and install a snapshot as a node would, and return the number of bytes transferred."""
    stage = SnapshotStage(files, BASE)
    sent = 0
    for number, offset, data in source.pieces(stage.begin([file for file, _ in source.files])):
        stage.write(number, offset, data)
        sent += len(data)
    directory = stage.finish(source.index)
    received = DataGroup.open(1, files, directory)
    assert not received.store.corrupt
    replace_file(files, MARK, b"%d" % source.index)  # represents the log's install record
    assert received.digest() == source.digest
    received.close()
    files.remove_tree(BASE)
    files.sync_directory("/data")
    return sent


def recovered(files: FileSystem) -> tuple[int, DataGroup]:
    mark = 5
    if files.exists(MARK):
        file = files.open(MARK)
        mark = int(file.read(0, 100))
        file.close()
    return mark, DataGroup.open(1, files, live_directory(files, BASE, mark))


@pytest.fixture(scope="module")
def source() -> Source:
    return Source()


def test_snapshot_installation_is_atomic_at_every_power_cut(source: Source) -> None:
    whole = sum(file.size for file, _ in source.files)
    saved, old = 0, ""
    for cut in itertools.count(1):
        disk = SimulatedDisk(random.Random(cut))
        make_durable_directories(disk, "/data")
        before = DataGroup.open(1, disk, BASE)
        before.apply(5, 1, b"")
        before.checkpoint_now()
        old = before.digest()
        before.close()
        disk.cut_at = disk.calls + cut
        try:
            receive(disk.mount(), source)
        except PowerCut:
            disk.power_on()
        else:
            break
        disk.cut_at = None
        mark, data = recovered(disk.mount())
        assert data.digest() == (source.digest if mark > 5 else old)
        data.close()
        if mark == 5:
            sent = receive(disk.mount(), source)
            saved += whole - sent
            data = recovered(disk.mount())[1]
            assert data.digest() == source.digest
            data.close()
    assert cut > 50
    assert saved > 0, "what was verified and synced is not sent again"


def write_corrupted(stage: SnapshotStage, pieces: list[tuple[int, int, bytes]]) -> None:
    for number, offset, data in pieces:
        stage.write(number, offset, bytes([data[0] ^ 1]) + data[1:])


def test_snapshot_stage_rejects_corrupt_pieces_and_unsafe_paths(source: Source) -> None:
    disk = SimulatedDisk(random.Random(1))
    make_durable_directories(disk, "/data")
    stage = SnapshotStage(disk, BASE)
    wanted = [file for file, _ in source.files]
    pieces = list(source.pieces(stage.begin(wanted)))
    number, offset, data = pieces[0]
    with pytest.raises(CorruptData, match="bytes are stored"):
        stage.write(number, offset + PIECE_BYTES, data)
    with pytest.raises(CorruptData, match="missing"):
        stage.finish(source.index)
    for file_index, (file, _) in enumerate(source.files):
        file_pieces = [piece for piece in pieces if piece[0] == file_index]
        with pytest.raises(CorruptData, match="checksum"):
            write_corrupted(stage, file_pieces)
        assert stage.begin(wanted)[file_index] == 0
        for number, offset, data in file_pieces[: len(file_pieces) // 2]:
            stage.write(number, offset, data)
        have = stage.begin(wanted)
        assert have[file_index] == sum(len(piece[2]) for piece in file_pieces[: len(file_pieces) // 2]), (
            "the same process goes on in a file"
        )
        for number, offset, data in file_pieces[len(file_pieces) // 2 :]:
            stage.write(number, offset, data)
        assert stage.begin(wanted)[file_index] == file.size
    for bad in ("../x", "/etc/x", "units/../x", "units/1.1.1/a/b", ""):
        with pytest.raises(CorruptData, match="names the file"):
            stage.begin([SnapshotFile(bad, 1, 1)])


@pytest.mark.parametrize(
    ("mark", "checkpoints", "live", "staged"),
    [
        (1, {}, "", False),
        (40, {"": 50, ".30": 30}, "", False),  # overtaken by the log, never installed
        (30, {"": 20, ".30": 30}, ".30", False),  # just installed
        (45, {"": 20, ".30": 50}, ".30", False),  # installed a while ago
        (10, {"": 20, ".30": 30}, "", True),  # staged, not installed
        (33, {".30": 35, ".60": 60}, ".30", True),
        (60, {".30": 35, ".60": 60}, ".60", False),
    ],
)
def test_recovery_picks_the_replica_directory_that_matches_the_log(
    mark: int, checkpoints: dict[str, int], live: str, staged: bool
) -> None:
    def path(suffix: str) -> str:
        return staging.snapshot_directory(BASE, int(suffix[1:])) if suffix else BASE

    disk = SimulatedDisk(random.Random(1))
    disk.make_directories("/data/group-1-1-71")  # another replica with the same name prefix
    for suffix, index in checkpoints.items():
        disk.make_directories(path(suffix))
        disk.open(f"{path(suffix)}/state-{index:020d}.ckpt", create=True)
    assert live_directory(disk, BASE, mark) == path(live)
    left = {"group-1-1-71", *([path(live)[6:]] if checkpoints else []), *(["group-1-1-7.stage"] if staged else [])}
    assert set(disk.list("/data")) == left
    assert live_directory(disk, BASE, mark) == path(live)
