"""No loss of one file or directory of a stopped node loses an acknowledged row or shortens a result."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.corruption import file_sweep
from tests.corruption.file_sweep import VICTIM, StoppedCluster, check_alone, check_with_peers, one_of_each_kind
from tests.simulator.file_loss import Damage, FileLoss
from tests.simulator.nodes import PARTITION_MS
from tests.simulator.swarm import cheap_passwords
from tests.support.silent_loss import doctor
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow
stopped_cluster = cache(file_sweep.stopped_cluster)


def lost_manifest(stopped: StoppedCluster) -> FileLoss:
    """Return the deletion of the manifest of the dense table's first shard."""
    path = min(path for path in stopped.images[VICTIM] if path.endswith(".0.1/manifest") and _is_dense(stopped, path))
    return FileLoss(path, Damage.DELETED)


def _is_dense(stopped: StoppedCluster, manifest: str) -> bool:
    ids = [int(path.split("/")[-2].split(".")[0]) for path in stopped.images[VICTIM] if path.endswith(".1/manifest")]
    return manifest.split("/")[-2].startswith(f"{min(ids)}.")


def test_lost_manifest_of_the_leader_is_repaired_and_survives_cleanup() -> None:
    stopped = stopped_cluster(3)
    assert check_with_peers(stopped, lost_manifest(stopped)) == "served"


def test_each_kind_of_loss_is_repaired_or_refused_with_peers() -> None:
    stopped = stopped_cluster(3, is_clean=False)
    outcomes = Counter(check_with_peers(stopped, loss) for loss in one_of_each_kind(stopped.losses()))
    assert outcomes.keys() == {"served", "refused"}


@pytest.mark.timeout(900)  # over 100 restarts of a cluster
@pytest.mark.parametrize("is_clean", [True, False])
def test_every_loss_is_repaired_or_refused_with_peers(is_clean: bool) -> None:
    stopped = stopped_cluster(3, is_clean=is_clean)
    outcomes = {loss: check_with_peers(stopped, loss) for loss in stopped.losses()}
    assert len(outcomes) > 100
    assert {outcome for loss, outcome in outcomes.items() if "/units" in loss.path} == {"served"}


def test_every_loss_of_a_single_node_gives_all_rows_or_an_error() -> None:
    stopped = stopped_cluster(1)
    outcomes = Counter(check_alone(stopped, loss) for loss in stopped.losses())
    assert outcomes.keys() == {"served", "failed", "refused"}


def test_single_node_continues_without_a_shard_only_if_the_loss_is_accepted() -> None:
    stopped = stopped_cluster(1)
    loss = lost_manifest(stopped)
    with cheap_passwords(), stopped.start_with(loss) as cluster:
        assert isinstance(cluster.read(VICTIM), CallerError)
        (finding,) = doctor(cluster, "corrupt data")
        assert "A lost data file" in finding.do
        assert f".dense from 0 to {PARTITION_MS - 1}: " in finding.what
        later = SqlSession(cluster)(f"SELECT time, v FROM dense WHERE time >= {PARTITION_MS}")
        assert dict(later) == {time: value for time, value in stopped.rows["dense"].items() if time >= PARTITION_MS}

        unflushed = {0: 8, 6: 6, 8: 8}
        for accept_loss in (True, False):
            cluster.stop(VICTIM, is_clean=False)
            cluster.changes["accept_loss"] = accept_loss
            cluster.restart(VICTIM)
            cluster.until_serving()
            assert cluster.read(VICTIM) == {**stopped.rows, "dense": dict(later) | unflushed}
            assert not doctor(cluster, "corrupt data")


def test_single_node_has_all_rows_again_when_the_file_is_put_back() -> None:
    stopped = stopped_cluster(1)
    loss = lost_manifest(stopped)
    with cheap_passwords(), stopped.start_with(loss) as cluster:
        SqlSession(cluster)("INSERT INTO dense VALUES (9, 'a', 9)")
        SqlSession(cluster)("FLUSH")
        cluster.simulation.run_until(10_000)
        image = cluster.stop(VICTIM, is_clean=True)
    image[loss.path] = stopped.images[VICTIM][loss.path]
    with cheap_passwords(), file_sweep.SweptCluster(1, {VICTIM: image}) as cluster:
        assert cluster.read(VICTIM) == {**stopped.rows, "dense": stopped.rows["dense"] | {9: 9}}
