"""A continuous query waits for a repair instead of leaving ranges out."""

from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_ranges_wait_for_a_missing_privilege_and_are_all_written_after_the_grant() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        root = SqlSession(trial, tables=False)
        node = trial.nodes[1]
        root("CREATE TIMESERIES root.out.d.v DOUBLE")
        root("CREATE USER anna 'secret-123456'")
        root("GRANT USE_CQ, READ ON root.** TO USER anna")
        start = node.context.world.clock.wall_ms() + 3_000
        points = [(start + 1_000 * second, float(second)) for second in range(30)]
        root(f"INSERT INTO root.raw.d(time, v) VALUES {', '.join(map(str, points))}")
        anna = SqlSession(trial, user="anna", tables=False)
        anna("CREATE CQ copy RESAMPLE EVERY 1s BEGIN SELECT v INTO root.out.d(v) FROM root.raw.d END")
        trial.simulation.run_until(35_000)
        assert "continuous query copy cannot write" in str(trial.send_command(1, "status")["warnings"])

        root("GRANT WRITE_DATA ON root.out.** TO USER anna")
        trial.simulation.run_until(10_000)
        assert root("SELECT v FROM root.out.d") == [(value,) for _, value in points]
        assert "continuous query" not in str(trial.send_command(1, "status")["warnings"])
