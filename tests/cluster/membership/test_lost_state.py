"""A node that was put back from a copy, was wiped, or has lost log or identity files repairs itself or is refused."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.log import MissingDisk
from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.cluster.membership.rollback_guard import Witness
from iotdb_cluster.cluster.replicas import meta_replica
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import KIB
from tests.simulator.file_loss import DiskImage, put_back, take_image
from tests.simulator.nodes import node_name, until_serving
from tests.simulator.swarm import cheap_passwords
from tests.support.simulated_cluster import Trial

SERIES = "root.plant.d1.s1"


@pytest.fixture(autouse=True)
def _cheap_passwords() -> Iterator[None]:
    with cheap_passwords():
        yield


class Accidents(Trial):
    """A cluster with small log segments, whose nodes may refuse to start."""

    def __init__(self, seed: int = 1, nodes: int = 3, **changes: Any) -> None:
        self.options: dict[int, dict[str, Any]] = {}  # additional settings by node
        super().__init__(seed, nodes, log_segment_bytes=128 * KIB, **changes)
        self.simulation.expected = lambda _, error: isinstance(error, NodeRejected | CorruptData | MissingDisk)
        self.write(1)

    def settings(self, number: int) -> Settings:
        return replace(super().settings(number), **self.options.get(number, {}))

    def write(self, rows: int, through: int = 1) -> None:
        client = self.client(through)
        for _ in range(rows):
            count = self.written.count()
            self.run(self.written.insert(client, SERIES, count, float(count)))
        client.disconnect()

    def stop(self, *numbers: int) -> None:
        for number in numbers:
            self.simulation.run_as(node_name(number), self.nodes[number].request_stop)
        self.until(lambda: not any(map(self.is_up, numbers)))

    def start(self, *numbers: int) -> None:
        for number in numbers:
            self.restart(number)
        self.run(until_serving(self.world, map(node_name, numbers)))

    def cold_copy(self, number: int) -> DiskImage:
        self.stop(number)
        image = take_image(self.disk(number))
        self.start(number)
        return image

    def outcome(self, number: int) -> BaseException | None:
        """Start a node. Return the error with which it exits, or None once it serves."""
        before = self.nodes.get(number)
        self.restart(number)
        self.until(
            lambda: (
                not self.is_up(number) or (self.nodes.get(number, before) is not before and self.nodes[number].serving)
            )
        )
        return None if self.is_up(number) else self.simulation.nodes[node_name(number)].ended[-1]

    def assert_refused(self, number: int, text: str = "") -> None:
        error = self.outcome(number)
        assert isinstance(error, NodeRejected)
        assert "--replace" in str(error)
        assert text in str(error)

    def replace_node(self, number: int) -> None:
        """Follow the advice: empty a node's directories, and let it replace its former self."""
        put_back(self.disk(number), {})
        self.options[number] = {"joins": True, "replaces": number}
        self.start(number)
        self.until(lambda: self.state().node(number) is None and self.state().change is None, 300_000)

    def assert_rows(self, *numbers: int) -> None:
        for number in numbers or self.numbers:
            client = self.client(number)
            assert self.run(client.points(SERIES)) == self.written.acknowledged[SERIES]
            client.disconnect()


# --- whole directories ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_clean", [True, False])
def test_old_copy_is_refused_when_all_nodes_start_together(is_clean: bool) -> None:
    with Accidents() as trial:
        image = trial.cold_copy(3)
        trial.write(3, through=3)
        for number in (3, 1, 2):
            trial.stop(number) if is_clean else trial.crash(number)
        put_back(trial.disk(3), image)
        trial.restart(1)
        trial.restart(2)
        trial.assert_refused(3, "a start (number 2) that these directories do not know")
        trial.run(until_serving(trial.world, ["node1", "node2"]))
        trial.replace_node(3)
        trial.write(6, through=3)
        trial.assert_rows()


def test_old_copy_does_not_elect_a_node_that_missed_writes() -> None:
    with Accidents() as trial:
        image = trial.cold_copy(3)
        trial.stop(2)
        trial.write(20)
        trial.stop(1, 3)
        current = take_image(trial.disk(3))
        put_back(trial.disk(3), image)
        trial.restart(2)
        for _ in range(4):
            trial.assert_refused(3)
        trial.start(1)
        trial.assert_rows(1, 2)
        put_back(trial.disk(3), current)
        trial.start(3)
        trial.verify()


def test_refusal_holds_while_the_peer_that_proved_it_is_down() -> None:
    with Accidents() as trial:
        trial.stop(2, 3)
        image = take_image(trial.disk(3))
        trial.start(3)
        trial.write(5)
        trial.stop(3)
        put_back(trial.disk(3), image)
        trial.restart(2)
        trial.assert_refused(3, "node 1 has seen")
        trial.crash(1)
        trial.assert_refused(3, "node 1 has seen")
        trial.start(1)
        trial.assert_rows(1, 2)


@pytest.mark.parametrize("seed", range(3))
def test_wiped_node_is_refused_by_a_peer_that_has_applied_nothing(seed: int) -> None:
    with Accidents(seed) as trial:
        leader = trial.leader(0)
        behind, wiped = (number for number in trial.numbers if number != leader)
        trial.stop(behind)
        trial.execute("SET STORAGE GROUP TO root.later", leader)
        trial.write(2, leader)
        trial.crash(leader)
        trial.crash(wiped)
        put_back(trial.disk(wiped), {})
        trial.restart(behind)
        trial.simulation.run_until(3_000)
        trial.assert_refused(wiped, "its disks are now empty")
        trial.start(leader)
        assert "root.later" in [database.path for database in trial.state().databases()]
        trial.replace_node(wiped)
        trial.assert_rows()


@pytest.mark.parametrize("peers_restart", [False, True])
def test_snapshot_of_a_running_node_is_refused(peers_restart: bool) -> None:
    with Accidents() as trial:
        trial.stop(2)
        image = take_image(trial.disk(3))
        trial.write(3)
        trial.crash(3)
        if peers_restart:
            trial.stop(1)
            trial.restart(1)
        put_back(trial.disk(3), image)
        trial.restart(2)
        trial.assert_refused(3, "of its log, which ended at batch")
        trial.run(until_serving(trial.world, ["node2"]))
        trial.assert_rows(1, 2)


def test_log_that_lacks_acknowledged_entries_is_refused_without_a_recorded_position(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nodes of the previous release record no positions, so only a leader's commit index shows the loss."""
    monkeypatch.setattr(Witness, "record", lambda *_: None)
    with Accidents() as trial:
        follower = trial.leader(0) % 3 + 1
        image = take_image(trial.disk(follower))
        trial.execute("SET STORAGE GROUP TO root.later")
        trial.simulation.run_until(500)
        trial.crash(follower)
        put_back(trial.disk(follower), image)
        trial.assert_refused(follower, "lacks entries that it has acknowledged")
        trial.crash(trial.leader(0))
        trial.assert_refused(follower, "lacks entries that it has acknowledged")


@pytest.mark.parametrize("nodes", [1, 3])
def test_cold_copies_of_all_nodes_can_be_put_back(nodes: int) -> None:
    with Accidents(nodes=nodes, replication=nodes) as trial:
        trial.stop(*trial.numbers)
        images = {number: take_image(trial.disk(number)) for number in trial.numbers}
        saved = dict(trial.written.acknowledged[SERIES])
        for _ in range(2):
            trial.start(*trial.numbers)
            trial.write(4)
            trial.assert_rows()
            trial.stop(*trial.numbers)
            for number, image in images.items():
                put_back(trial.disk(number), image)
            trial.written.acknowledged[SERIES] = dict(saved)
        trial.start(*trial.numbers)
        trial.verify()


def test_snapshots_of_all_nodes_from_different_times_start_with_accept_loss() -> None:
    with Accidents() as trial:
        images = {}
        saved = dict(trial.written.acknowledged[SERIES])
        for number in trial.numbers:
            images[number] = take_image(trial.disk(number))
            trial.write(2)
            trial.simulation.run_until(2_000)
        for number in trial.numbers:
            trial.crash(number)
            put_back(trial.disk(number), images[number])
        trial.restart(2)
        trial.restart(3)
        trial.assert_refused(1)
        trial.stop(*filter(trial.is_up, trial.numbers))
        trial.options = {number: {"accept_loss": True} for number in trial.numbers}
        trial.start(*trial.numbers)
        trial.options = {}
        trial.written.acknowledged[SERIES] = stored = trial.run(trial.client(1).points(SERIES))
        assert stored.items() >= saved.items()
        trial.write(3)
        trial.restart_all()
        trial.verify()


def test_any_majority_starts_after_a_crash_at_any_disk_call_of_a_start() -> None:
    with Accidents() as trial:
        trial.stop(1)
        disk = trial.disk(3)
        trial.crash(3)
        for call in range(1, 70):
            disk.cut_at, disk.cut_power = disk.calls + call, bool(call % 3)
            trial.restart(3)
            trial.simulation.run_until(300)
            if trial.is_up(3):
                trial.crash(3)
        assert not any(isinstance(error, Exception) for error in trial.simulation.nodes["node3"].ended)
        disk.cut_at = None
        trial.crash(2)
        for majority in ((1, 3), (2, 3), (1, 2)):
            trial.start(*majority)
            trial.write(1, majority[0])
            trial.assert_rows(*majority)
            for number in majority:
                trial.crash(number)


# --- single files -----------------------------------------------------------------------------------------------------


def damaged_images(current: DiskImage, older: DiskImage) -> Iterator[tuple[str, DiskImage]]:
    """Yield each way of losing a file or directory outside the data groups, with the files that remain."""
    paths = [path for path, content in current.items() if content and "/group-" not in path and "room" not in path]
    for path in paths:
        content = current[path]
        yield f"{path} deleted", {other: data for other, data in current.items() if other != path}
        for size in (0, len(content) // 2, len(content) - 3):
            yield f"{path} truncated to {size}", {**current, path: content[:size]}
        if older.get(path, content) != content:
            yield f"{path} older", {**current, path: older[path]}
    selections: dict[str, Callable[[str], bool]] = {
        "*.log": lambda path: path.endswith(".log"),
        "wal": lambda path: path.startswith("/data/wal/"),
        "system": lambda path: path.startswith("/data/system/"),
        "meta": lambda path: path.startswith("/data/system/meta/"),
    }
    for name, is_selected in selections.items():
        others = {path: data for path, data in current.items() if not is_selected(path)}
        yield f"{name} deleted", others
        yield f"{name} older", {**others, **{path: data for path, data in older.items() if is_selected(path)}}
    yield "data deleted", {path: data for path, data in current.items() if not path.startswith("/data/data/")}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_lost_file_is_repaired_or_refused_with_advice(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_replica, "CHECKPOINT_ENTRIES", 2)
    with Accidents(nodes=nodes, replication=nodes) as trial:
        trial.write(10)
        trial.execute("FLUSH")
        older = trial.cold_copy(1)
        trial.write(60)
        trial.simulation.run_until(1_500)
        trial.stop(*trial.numbers)
        images = {number: take_image(trial.disk(number)) for number in trial.numbers}
        assert sum(path.endswith(".log") for path in images[1]) >= 3
        assert any(path.endswith(".ckpt") and "/meta/" in path for path in images[1])
        refused = set()
        for damage, image in damaged_images(images[1], older):
            for number in trial.numbers[:2]:
                put_back(trial.disk(number), image if number == 1 else images[number])
            for number in trial.numbers[1:2]:
                trial.restart(number)
            error = trial.outcome(1)
            if error is None:
                trial.assert_rows(1)
            else:
                refused.add(damage)
                assert isinstance(error, CorruptData | MissingDisk), damage
                assert "--replace 1" in str(error), damage
                assert "restore a backup" in str(error), damage
            for number in filter(trial.is_up, trial.numbers):
                trial.crash(number)
        assert {"*.log deleted", "*.log older", "wal deleted", "wal older", "data deleted"} <= refused
        assert all(".log" in damage or damage.startswith(("wal", "data")) for damage in refused), refused


@pytest.mark.parametrize("is_clean", [True, False])
def test_deleted_newest_segment_is_detected_and_accept_loss_keeps_the_rest(is_clean: bool) -> None:
    with Accidents(nodes=1, replication=1) as trial:
        first_rows = dict(trial.written.acknowledged[SERIES])
        while trial.nodes[1].context.log.bytes_pinned() < 256 * KIB:
            trial.write(1)
        trial.stop(1) if is_clean else trial.crash(1)
        image = take_image(trial.disk(1))
        put_back(
            trial.disk(1), {path: data for path, data in image.items() if "segment-" not in path or "1.log" in path}
        )
        for _ in range(2):
            assert "but it had reached batch" in str(trial.outcome(1))
        trial.options[1] = {"accept_loss": True}
        trial.start(1)
        trial.options = {}
        trial.restart_all()
        assert trial.run(trial.client(1).points(SERIES)).items() >= first_rows.items()


def test_single_node_without_its_log_does_not_start_a_new_cluster_over_its_data() -> None:
    with Accidents(nodes=1, replication=1) as trial:
        trial.execute("FLUSH")
        trial.stop(1)
        image = take_image(trial.disk(1))
        # The previous release has only these files.
        kept = {path: data for path, data in image.items() if path.startswith(("/data/data/", "/data/wal/identity"))}
        put_back(trial.disk(1), kept)
        assert "write-ahead log (segment-*.log) is missing" in str(trial.outcome(1))
        trial.options[1] = {"accept_loss": True}
        assert "restore a backup" in str(trial.outcome(1))


@pytest.mark.parametrize("is_deleted", [True, False])
def test_joined_node_starts_without_its_join_record(is_deleted: bool) -> None:
    with Accidents() as trial:
        trial.stop(3)
        trial.replace_node(3)
        trial.options = {3: {"joins": True}}
        trial.stop(1, 2, 3)
        if is_deleted:
            trial.disk(3).remove("/data/system/joined")
        else:
            trial.disk(3).flip("/data/system/joined", 9)
        trial.start(2, 3)
        trial.assert_rows(2, 3)


@pytest.mark.parametrize("loses_all_segments", [True, False])
def test_only_copy_on_a_member_with_a_lost_log_keeps_its_flushed_rows_with_accept_loss(
    loses_all_segments: bool,
) -> None:
    with Accidents(replication=1) as trial:
        trial.write(5)
        trial.execute("FLUSH")
        flushed = dict(trial.written.acknowledged[SERIES])
        slot = trial.state().slot_map.slot_of("root.plant", 0)
        victim = trial.state().owner_of_slot(slot)[0].nodes[0]
        trial.simulation.run_until(2_000)
        older = take_image(trial.disk(victim))
        trial.write(5)
        trial.stop(*trial.numbers)
        image = {path: data for path, data in take_image(trial.disk(victim)).items() if not path.endswith(".log")}
        if not loses_all_segments:
            image |= {path: data for path, data in older.items() if path.endswith(".log")}
        put_back(trial.disk(victim), image)
        assert isinstance(trial.outcome(victim), CorruptData)
        trial.options[victim] = {"accept_loss": True}
        trial.start(*trial.numbers)
        trial.until(lambda: bool(trial.state().losses) and not trial.state().cluster.rolled_back)
        trial.options = {}
        trial.restart_all()
        assert trial.run(trial.client(victim).points(SERIES)).items() >= flushed.items()
