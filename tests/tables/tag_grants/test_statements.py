"""GRANT, REVOKE and LIST PRIVILEGES with conditions; renames, upgrades and backups."""

from unittest.mock import patch

import pytest

from iotdb_cluster.meta import MetaState
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import DENIED, EVERY_VALUE, NORTH, create_rooms, refusal, values

SWAP = ("ALTER TABLE rooms RENAME COLUMN site TO place", "ALTER TABLE rooms RENAME COLUMN unit TO site FORCE")


def listed(sql: SqlSession) -> list[tuple]:
    return sql(f"LIST PRIVILEGES OF USER {sql.session.user}")


def test_grants_add_up_and_revoke_removes_values(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root("GRANT SELECT ON ANY WHERE Site IN ('north', 'east', 'it''s') TO USER acme WITH GRANT OPTION")
    root("GRANT SELECT ON rooms WHERE unit = CURRENT_USER TO ROLE staff")
    assert (values(acme), values(bolt)) == ([1, 2, 3, 5], [2])
    root("REVOKE SELECT ON ANY WHERE site = 'north' FROM USER acme")
    root("REVOKE GRANT OPTION FOR SELECT ON ANY WHERE site = 'east' FROM USER acme")
    assert values(acme) == [1, 3, 5]
    assert listed(acme) == [
        ("", "*.*", "SELECT WHERE site = 'east'", False),
        ("", "*.*", "SELECT WHERE site = 'it''s'", True),
        ("staff", "plant.rooms", "SELECT WHERE unit = current_user", False),
    ]
    root("REVOKE SELECT ON DATABASE plant FROM ROLE staff")
    assert (values(acme), bolt.code("TABLE rooms")) == ([5], DENIED)


def test_invalid_and_ineffective_statements_say_so(root: SqlSession, acme: SqlSession) -> None:
    root("CREATE VIEW saved AS SELECT * FROM rooms")
    for clauses, advice in {
        "ALTER ON rooms WHERE site = 'a'": "only SELECT, INSERT and DELETE",
        "ALL WHERE site = 'a'": "only SELECT, INSERT and DELETE",
        "SELECT ON rooms WHERE model = 'a'": "has site, unit",
        "SELECT ON saved WHERE site = 'a'": "on its database",
        "SELECT ON rooms WHERE site = 'a' AND site = 'b'": "only once",
        "SELECT ON rooms WHERE site = 'a' OR site = 'b'": "cannot have OR",
        "SELECT ON rooms WHERE site <> 'a'": "input '<>' expecting",
        "SELECT ON rooms WHERE site NOT IN ('a')": "input 'NOT' expecting",
        "SELECT ON rooms WHERE site = north": "cannot have north",
        "SELECT ON rooms WHERE site IN ('a', 1)": "cannot have 1",
    }.items():
        assert advice in refusal(root, f"GRANT {clauses} TO USER acme")
    assert "No such user" in refusal(root, f"GRANT SELECT {NORTH} TO USER nobody")
    with patch("iotdb_cluster.auth.tag_grants.TAG_GRANTS_MAX", 2):
        assert "at most" in refusal(root, f"GRANT ALL {NORTH} TO USER acme")
    assert listed(acme) == []
    assert "has the tags sight" in root.warnings("GRANT SELECT ON DATABASE plant WHERE sight = 'a' TO USER acme")[0]
    root("GRANT SELECT ON ANY TO USER acme FORCE")
    assert "omit WHERE" in refusal(root, f"REVOKE SELECT {NORTH} FROM USER acme")
    assert "would have SELECT on all devices" in refusal(root, f"GRANT SELECT {NORTH} TO USER acme")
    assert values(acme) == EVERY_VALUE


def test_grant_option_passes_on_only_the_grantors_devices(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    for condition in ("site = 'north'", "site = 'east'", "unit = current_user"):
        root(f"GRANT SELECT ON DATABASE plant WHERE {condition} TO USER acme WITH GRANT OPTION")
    root("GRANT SELECT ON DATABASE plant WHERE site = 'south' TO USER acme")
    for clauses in (
        "SELECT ON rooms",
        f"INSERT {NORTH}",
        "SELECT ON ANY WHERE site = 'north'",
        "SELECT ON rooms WHERE site IN ('north', 'south')",
        "SELECT ON rooms WHERE unit = current_user",
    ):
        assert "WITH GRANT OPTION" in refusal(acme, f"GRANT {clauses} TO USER bolt")
        assert "WITH GRANT OPTION" in refusal(acme, f"REVOKE {clauses} FROM USER bolt")
    acme("GRANT SELECT ON rooms WHERE site IN ('north', 'east') AND unit = current_user TO USER bolt")
    acme("GRANT SELECT ON rooms WHERE unit = 'acme' TO USER bolt")
    assert values(bolt) == [1, 2, 3]
    acme(f"REVOKE SELECT {NORTH} FROM USER bolt")
    assert values(bolt) == [1, 3]


def test_grants_follow_a_renamed_tag(trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root("CREATE TABLE doors (site TAG, v DOUBLE)")
    root("INSERT INTO doors VALUES (1, 'north', 7), (1, 'south', 8)")
    root(f"GRANT SELECT {NORTH} TO USER acme WITH GRANT OPTION")
    root("GRANT SELECT ON rooms WHERE site = 'north' TO USER bolt")
    before = trial.state().auth.tag_grants("acme")[""].dump()
    backup = MetaState.load(trial.state().dump())
    for statement in SWAP:
        root(statement)
        assert (values(acme), values(bolt), values(acme, "doors")) == ([1, 2], [1, 2], [7])
    assert listed(acme)[0][2] == "SELECT WHERE site = 'north' (site is now place in plant.rooms)"
    assert listed(bolt)[0][2] == "SELECT WHERE place = 'north'"
    backup.reconcile_backup(trial.state())
    assert backup.auth.dump() == trial.state().auth.dump()
    for scope in ("DATABASE plant", "rooms"):
        assert "WITH GRANT OPTION" in refusal(acme, f"GRANT SELECT ON {scope} WHERE site = 'north' TO USER bolt")
    acme("GRANT SELECT ON rooms WHERE place = 'north' TO USER bolt")
    root("DROP TABLE rooms")
    root("PURGE UNDO")
    assert trial.state().auth.tag_grants("acme")[""].dump() == before


def test_renames_give_a_limited_user_no_other_devices(root: SqlSession, acme: SqlSession) -> None:
    root("GRANT CREATE, DROP, ALTER ON DATABASE plant TO USER acme")
    root("GRANT SELECT ON mine WHERE site = 'north' TO USER acme")
    root("GRANT SELECT ON DATABASE plant WHERE owner = 'north' TO USER acme")
    assert acme.code("ALTER TABLE rooms RENAME TO mine") == DENIED
    assert acme.code("ALTER TABLE rooms RENAME COLUMN unit TO owner") == DENIED


def test_a_new_account_inherits_no_grant(trial: Trial, root: SqlSession) -> None:
    for holder, password in ("USER temp", "'secret'"), ("ROLE temp", ""):
        root(f"CREATE {holder} {password}")
        root(f"GRANT ALL {NORTH} TO {holder}")
        assert len(root(f"LIST PRIVILEGES OF {holder}")) == 3
        root(f"DROP {holder}")
        assert not trial.state().auth.has_tag_grants


@pytest.mark.slow
def test_grants_survive_restart_and_restore() -> None:
    with Trial(1, nodes=1, **SETTINGS) as source:
        root = create_rooms(source)
        root("CREATE USER acme 'secret'")
        for statement in (f"GRANT SELECT {NORTH} TO USER acme", *SWAP):
            root(statement)
        source.restart_all()
        assert values(SqlSession(source, user="acme")) == [1, 2]
        run_job(source, "backup")
        files = dict(files_below(source.disk(1), "/backup"))
    with target_with(files) as target:
        run_job(target, "restore")
        assert values(SqlSession(target, user="acme")) == [1, 2]
