"""Makes a replica of a simulated cluster lose points in a way that no check of its own files can reveal."""

from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.read.point_count import count_points
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial


def shard_of(trial: Trial, path: str, partition: int) -> tuple[int, ShardId]:
    """Return the group and the id of the only shard of a database's time partition."""
    (database,) = [record.id for record in trial.state().databases(hidden=True) if record.path == path]
    (found,) = {
        (group, ShardId(*shard))
        for number in trial.running()
        for group, machine in trial.machines(number).items()
        for shard in machine.data.shards()
        if shard[0] == database and key_partition(shard[1]) == partition
    }
    return found


def lose_files(trial: Trial, node: int, group: int, shard_id: ShardId) -> None:
    """Replace a shard of one replica with an empty one that claims to be flushed up to the same position."""
    store = trial.machines(node)[group].data.store
    position, generation = store.position(shard_id), store.generation(shard_id)
    trial.declare_damaged(node, group)
    store.drop_shard(shard_id)
    store.open_shard(shard_id, position, generation)


def point_counts(trial: Trial, group: int, shard: ShardId) -> dict[int, int | None]:
    """Return the number of a shard's points on each running replica, or None where it is closed or corrupt."""
    counts: dict[int, int | None] = {}
    for node in trial.groups(group):
        store = trial.machines(node)[group].data.store
        counts[node] = None
        if store.is_readable(shard):
            with store.reader(shard) as reader:
                counts[node] = count_points(reader)
    return counts


def doctor(trial: Trial, text: str, through: int = 1) -> list[LocatedFinding]:
    """Return the findings of `iotdb doctor` that contain a text."""
    report = findings(trial.send_command(through, "checkup"), trial.send_command(through, "groups"))
    return [finding for finding in report if text in finding.what]
