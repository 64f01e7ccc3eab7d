"""A compaction that meets a bad sector does not stop its node."""

from tests.cluster.slot_moves.test_copy_faults import bad_sector
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_an_only_replica_reports_the_shard_and_serves_the_others() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (kw DOUBLE)")
        for value in 1, 2:
            sql(f"INSERT INTO m VALUES (1, {value}), (5, {value})")
            sql("FLUSH")
        trial.simulation.run_until(3_000)
        (store,) = (machine.data.store for machine in trial.machines(1).values())
        (shard,) = store.shards()
        bad_sector(trial.disk(1), store.files_of(shard)[-1].path)
        trial.execute("FULL MERGE")
        trial.until(lambda: shard in store.corrupt)

        sql("CREATE TABLE other (kw DOUBLE)")
        sql("INSERT INTO other VALUES (1, 1.5)")
        assert sql("SELECT kw FROM other") == [(1.5,)]
