"""Damages each file and directory of one stopped node in turn, then starts the node and makes it the leader.

Afterwards a query must return all acknowledged rows or fail. With peers, the node repairs itself, or exits with a
remedy while the others serve all rows.
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.common.errors import CallerError, SystemFault
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.runtime.world import World
from tests.simulator.checked_node import CheckedNode
from tests.simulator.file_loss import DiskImage, FileLoss, possible_losses, put_back, take_image
from tests.simulator.nodes import PARTITION_MS, node_name
from tests.simulator.swarm import cheap_passwords
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

VICTIM = 1
TABLES = ("dense", "sparse")
PARTITIONS = 4
CLEANUPS_MS = 3_000  # long enough for several rounds of cleanup
Rows = dict[str, dict[int, int]]  # values by table and time


class SweptCluster(Trial):
    """A simulated cluster that starts from copies of its disks, if it is given any."""

    def __init__(self, nodes: int, images: dict[int, DiskImage] | None = None, **changes: Any) -> None:
        self._images = images or {}
        settings = {"log_segment_bytes": 128 * KIB, "cleanup_interval_ms": 200, "replication": nodes}
        super().__init__(2 if images else 1, nodes, **settings, **changes)

    def add(self, number: int) -> None:
        async def main(world: World) -> None:
            node = self.nodes[number] = CheckedNode(world, self.settings(number))
            await node.run()

        self.simulation.expected = lambda name, error: name == node_name(VICTIM) and isinstance(error, SystemFault)
        put_back(self.simulation.add_node(node_name(number), main, start=False), self._images.get(number, {}))
        self.restart(number)

    def until_serving(self) -> None:
        """Wait until each node serves or has exited."""
        self.until(lambda: all(self._serves(number) or not self.is_up(number) for number in self.numbers))

    def _serves(self, number: int) -> bool:
        return number in self.nodes and self.nodes[number].serving

    def stop(self, number: int, is_clean: bool) -> DiskImage:
        """Stop a node, and return its files."""
        if is_clean:
            self.simulation.run_as(node_name(number), self.nodes[number].request_stop)
            self.until(lambda: not self.is_up(number))
            del self.nodes[number]
        else:
            self.crash(number, power_cut=False)
        return take_image(self.disk(number))

    def read(self, number: int) -> Rows | CallerError:
        """Return the rows of all tables as a node returns them, or its error."""
        sql = SqlSession(self, number)
        try:
            return {table: dict(sql(f"SELECT time, v FROM {table}")) for table in TABLES}
        except CallerError as error:
            return error

    def hand_over_all(self) -> bool:
        """Ask the leaders to hand their groups to the victim. Return whether it leads all of them."""
        replicas = {group.id: group.replica for group in self.nodes[VICTIM].replicas()}
        for number, node in self.running().items():
            for group in node.replicas():
                if group.leads and number != VICTIM and group.id in replicas and not group.raw.transferee:
                    transfer = node.context.driver.transfer_leader
                    self.simulation.run_as(node_name(number), transfer, group, replicas[group.id])
        self.simulation.run_until(200)
        return self.is_up(VICTIM) and len(self.nodes[VICTIM].leading()) == len(self.numbers) + 1

    def refusal(self) -> str:
        """Return the message with which the victim has exited, or an empty string if it is running."""
        return "" if self.is_up(VICTIM) else str(self.simulation.nodes[node_name(VICTIM)].ended[-1])


@dataclass
class StoppedCluster:
    """The disks of a stopped cluster, an older copy of the victim's disk, and the acknowledged rows."""

    images: dict[int, DiskImage]
    older: DiskImage
    rows: Rows

    def losses(self) -> list[FileLoss]:
        return list(possible_losses(self.images[VICTIM], self.older, "/data"))

    def start_with(self, loss: FileLoss, **changes: Any) -> SweptCluster:
        images = {**self.images, VICTIM: loss.applied_to(self.images[VICTIM], self.older)}
        return SweptCluster(len(images), images, **changes)


def _write(cluster: SweptCluster, rows: Rows, value: int) -> None:
    """Add and overwrite rows. Sparse shards are flushed together into shared files, and dense ones singly."""
    sql = SqlSession(cluster, cluster.numbers[-1])
    for table in TABLES:
        for partition in range(PARTITIONS) if table == "sparse" else [value % 2]:
            for time in (partition * PARTITION_MS, partition * PARTITION_MS + value):
                sql(f"INSERT INTO {table} VALUES ({time}, 'a', {value})")
                rows[table][time] = value


def stopped_cluster(nodes: int, is_clean: bool = True) -> StoppedCluster:
    """Run a cluster with flushed, overwritten, deleted and unflushed rows, and stop it."""
    rows: Rows = {table: {} for table in TABLES}
    with cheap_passwords(), SweptCluster(nodes) as cluster:
        sql = SqlSession(cluster, nodes)
        cluster.simulation.run_until(1_000)  # files are shared from the first round of maintenance on
        sql("CREATE DATABASE plant")
        for table in TABLES:
            sql(f"CREATE TABLE {table} (d TAG, v INT32)")
        for value in (1, 2):
            _write(cluster, rows, value)
            sql("FLUSH")
        older = cluster.stop(VICTIM, is_clean)
        cluster.restart(VICTIM)
        cluster.until_serving()
        for value in (3, 4):
            _write(cluster, rows, value)
            for table in TABLES:
                sql(f"DELETE FROM {table} WHERE time = {value - 1}")
                rows[table].pop(value - 1, None)
            sql("FLUSH")
        cluster.simulation.run_until(10_000)  # the idle log is compacted up to the checkpoints
        with patch.object(Checkpointer, "run_once"):  # these rows must stay unflushed
            for value in (5, 6, 7, 8):
                _write(cluster, rows, value)
            assert cluster.read(VICTIM) == rows
            return StoppedCluster({number: cluster.stop(number, is_clean) for number in cluster.numbers}, older, rows)


def one_of_each_kind(losses: Iterable[FileLoss]) -> list[FileLoss]:
    """Return one loss for each kind of file or directory, and for each of deletion, truncation and an old version."""
    by_kind: dict[tuple[str, str], list[FileLoss]] = {}
    for loss in losses:
        damage = loss.damage if loss.damage in ("deleted", "outdated") else "truncated"
        by_kind.setdefault((re.sub(r"[0-9]+", "", loss.path), damage), []).append(loss)
    rng = random.Random(1)
    return [rng.choice(same_kind) for same_kind in by_kind.values()]


def check_with_peers(stopped: StoppedCluster, loss: FileLoss) -> str:
    """Check that a cluster loses no row by an accident of the victim. Return "refused" or "served"."""
    with cheap_passwords(), stopped.start_with(loss) as cluster:
        for _ in range(100):
            if not cluster.is_up(VICTIM) or cluster.hand_over_all():
                break
        else:
            raise AssertionError(f"{loss}: the node neither exits nor leads")
        for pause_ms in (0, CLEANUPS_MS):
            cluster.simulation.run_until(pause_ms)
            for number in cluster.running():
                assert cluster.read(number) == stopped.rows, (loss, number)
        if refusal := cluster.refusal():
            assert "--replace" in refusal, (loss, refusal)
            return "refused"
        groups = cluster.send_command(VICTIM, "digest")["groups"]
        assert all(group["equal"] and len(group["digests"]) == len(cluster.numbers) for group in groups), (loss, groups)
        return "served"


def check_alone(stopped: StoppedCluster, loss: FileLoss) -> str:
    """Check that a single node returns all rows or names a remedy. Return "refused", "failed" or "served"."""
    with cheap_passwords(), stopped.start_with(loss) as cluster:
        cluster.simulation.run_until(CLEANUPS_MS)
        if refusal := cluster.refusal():
            assert "backup" in refusal, (loss, refusal)
            return "refused"
        rows = cluster.read(VICTIM)
        if isinstance(rows, CallerError):
            assert "backup" in rows.message, (loss, rows)
            return "failed"
        assert rows == stopped.rows, loss
        return "served"
