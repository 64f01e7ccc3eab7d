"""Restored TTLs, templates, owners and grants behave as in the backup, whatever the target has, or are refused."""

from random import Random
from unittest.mock import patch

from iotdb_cluster.backup.restore import metadata, selective
from iotdb_cluster.meta import MetaState
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.simulated_backups import run_job, target_with
from tests.support.simulated_sessions import SqlSession

HOURLY = "SELECT date_bin(1h, time) AS time, count(v) AS n FROM m GROUP BY 1"


def device_ttls(state: MetaState, path: str) -> list[int | None]:
    ttl_ms = state.database_of(path).ttl_ms
    return [state.ttl_rules.of(path + device, path, ttl_ms) for device in ("", ".d", ".e", ".e.f")]


def test_each_device_of_a_tree_database_gets_the_ttl_that_it_had() -> None:
    rng = Random(1)
    with Plant() as plant:
        for number in range(24):
            if rng.random() < 0.2:  # before the database exists, this is a rule for one device
                plant.tree(f"SET TTL TO root.a{number}.b 9000")
            plant.tree(f"CREATE DATABASE root.a{number}.b")
            for rule in rng.sample(["**", "b", "b.**", "b.d", "b.e.**", "bc.d"], rng.randrange(4)):
                plant.tree(f"SET TTL TO root.a{number}.{rule} {rng.choice(['INF', 1000, 2000, 3000])}")
        plant.job("backup")
        for number in range(24):
            source, target = f"root.a{number}.b", f"root.r{number}.x"
            without_ttl = rng.random() < 0.25
            rules = rng.sample(["**", "**", "**", "x.d", "xy.d", "xy.e"], rng.randrange(3))
            for rule in rules:
                plant.tree(f"SET TTL TO root.r{number}.{rule} 7")
            failure = plant.failure("restore", database=source, new_database=target, without_ttl=without_ttl)
            if "x.d" in rules:
                assert f"the TTL on {target}.d could delete" in failure
                continue
            state = plant.state()
            assert not failure
            assert device_ttls(state, target) == ([None] * 4 if without_ttl else device_ttls(state, source)), source
            assert f"{target}c.d" not in dict(state.ttl_rules)


def test_a_ttl_above_the_target_hides_no_points_although_the_device_at_its_path_is_exempt() -> None:
    with Plant() as plant:
        plant.tree("INSERT INTO root.a.d(time, x) VALUES (1, 1.5)")
        plant.job("backup")
        plant.tree("SET TTL TO root.b.** 1000")
        plant.tree("SET TTL TO root.b.c INF")
        plant.job("restore", database="root.a", new_database="root.b.c")
        assert plant.tree("SELECT x FROM root.b.c.d") == [(1.5,)]


@patch.object(selective, "NAMES_SHOWN_MAX", 2)
def test_a_selection_that_cannot_be_restored_is_refused_before_anything_is_staged() -> None:
    with Plant() as plant:
        plant.sql("CREATE TABLE n (site TAG)")
        for text in ("CREATE DATABASE root.a", "CREATE DATABASE root.b", "CREATE DEVICE TEMPLATE t (x FLOAT)"):
            plant.tree(text)
        plant.tree("SET DEVICE TEMPLATE t TO root.b")
        run_job(plant, "backup")
        assert not run_job(plant, "restore", directory="/backup", database="root.b", new_database="root.c")["failure"]
        assert plant.state().templates.paths == {"root.b": "t", "root.c": "t"}
        for text in ("DROP DATABASE root.b, root.c", "DROP DEVICE TEMPLATE t", "CREATE DEVICE TEMPLATE t (x INT32)"):
            plant.tree(text)
        for database, table, target, reason in (
            ("", "m", "", "need --database"),
            ("", "", "copy", "need --database"),
            ("", "", "", "already has databases"),
            ("other", "", "", "no database other (it has plant, root.a, ...): no other snapshot"),
            ("Plant", "X", "", "no table plant.x (it has m, n): no other snapshot"),
            ("plant", "n", "", "already exists"),
            ("plant", "", "a.b", "a.b"),
            ("root.a", "m", "", "omit --table"),
            ("root.a", "", "copy", "such as root.restored"),
            ("root.a", "", "root.a.b", "root.a already exists"),
            ("root.b", "", "root.d", "template t differs"),
        ):
            job = run_job(plant, "restore", directory="/backup", database=database, table=table, new_database=target)
            assert reason in job["failure"]
            assert not plant.state().partial_restores.pending
        assert "no such restore" in plant.send_command(1, "abort-restore", database="plant")["error"]
        assert "absolute path" in plant.send_command(1, "restore", directory="backup")["error"]
        assert "needs a DIRECTORY" in plant.failure("backup", local_replicas=True)


def test_views_run_only_as_the_account_that_owned_them() -> None:
    with Plant() as plant:
        plant.sql("ALTER DATABASE plant SET PROPERTIES TTL = 5000")
        for user in ("kept", "dropped", "replaced"):
            plant.sql(f"CREATE USER {user} 'secret12'")
            plant.sql(f"GRANT ALL ON DATABASE plant TO USER {user}")
            SqlSession(plant, user=user)(f"CREATE VIEW q_{user} AS SELECT v FROM m")
            SqlSession(plant, user=user)(f"CREATE MATERIALIZED VIEW h_{user} WITH (TTL='INF') AS {HOURLY}")
        plant.job("backup")
        for text in ("DROP USER dropped", "DROP USER replaced", "CREATE USER replaced 'secret12'"):
            plant.sql(text)
        plant.sql("ALTER USER kept SET PASSWORD 'secret34'")
        for target, ttl_ms in (("a", 5000), ("b", None)):
            result = plant.job("restore", database="plant", new_database=target, without_ttl=ttl_ms is None)
            assert result["stopped_views"] == [f"{target}.h_dropped", f"{target}.h_replaced"]
            assert result["broken_views"] == [f"{target}.q_dropped", f"{target}.q_replaced"]
            assert plant.state().tables.database(target).ttl_ms == ttl_ms


@patch.object(metadata, "BATCH_BYTES", 1)
def test_a_repeated_full_restore_counts_its_items_and_leaves_accounts_only_their_old_grants() -> None:
    accounts = "CREATE USER anna 'secret12'", "CREATE USER gateway 'secret12'", "CREATE ROLE staff"
    with Plant() as plant:
        plant.write([0])
        for text in (*accounts, "CREATE SITE north USER gateway INTO DATABASE plant"):
            plant.sql(text)
        plant.tree("SET TTL TO root.a.d 1000")
        plant.job("backup")
        files, items = plant.files(""), plant.state().export()
    with target_with(files) as target:
        for text in (*accounts, "GRANT SELECT ON ANY TO USER anna", "GRANT DROP ON ANY TO ROLE staff"):
            SqlSession(target)(text)
        with patch.object(metadata.MetadataRestore, "finish", side_effect=OSError("interrupted")):
            assert run_job(target, "restore", repository=REPOSITORY)["failure"] == "interrupted"
        assert metadata.INCOMPLETE.sentence in target.send_command(1, "status")["warnings"]
        assert "incomplete" in run_job(target, "backup")["failure"]
        result = run_job(target, "restore", repository=REPOSITORY)["result"]
        counts = {"users": 2, "roles": 1, "templates": 0, "ttl_rules": 1, "continuous_queries": 0, "resumed_points": 10}
        assert {name: result[name] for name in counts} == counts
        assert target.state().export() == items
        assert not [path for path, _ in target.disk(1).files("/data") if "restore.tmp" in path]
