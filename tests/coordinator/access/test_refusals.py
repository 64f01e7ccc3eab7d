"""The limits of delegated rights, of account listings and of writes below a granted path."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from types import SimpleNamespace

import pytest

from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.dialects import V0_12
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

DENIED = 803
NO_GRANT_OPTION = 817


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        SqlSession(trial, tables=False)("CREATE DATABASE root.mill")
        yield trial


@pytest.fixture
def root(trial: Trial) -> Iterator[SqlSession]:
    root = SqlSession(trial, tables=False)
    for text in ("USER anna 'secret'", "ROLE staff"):
        root(f"CREATE {text}")
    yield root
    for text in ("USER anna", "ROLE staff"):
        root(f"DROP {text}")


@pytest.fixture
def anna(trial: Trial) -> SqlSession:
    return SqlSession(trial, user="anna", tables=False)


def test_grant_option_covers_only_its_privilege_and_paths(root: SqlSession, anna: SqlSession) -> None:
    root("GRANT READ_DATA ON root.mill.a.** TO USER anna WITH GRANT OPTION")
    root("GRANT WRITE_DATA, MANAGE_ROLE ON root.** TO USER anna")
    for wider in (
        "WRITE_DATA ON root.mill.a.**",
        "READ ON root.mill.a.**",
        "READ_DATA ON root.mill.**",
        "READ_DATA ON root.mill.a.**, root.mill.ab.**",
    ):
        assert anna.code(f"GRANT {wider} TO ROLE staff") == NO_GRANT_OPTION
        assert anna.code(f"REVOKE {wider} FROM ROLE staff") == NO_GRANT_OPTION
    anna("GRANT READ_DATA ON root.mill.a.x TO ROLE staff")
    assert root("LIST PRIVILEGES OF ROLE staff") == [("staff", "root.mill.a.x", "READ_DATA", False)]
    anna("REVOKE READ_DATA ON root.mill.a.** FROM ROLE staff")
    assert root("LIST PRIVILEGES OF ROLE staff") == []


def test_no_privilege_changes_the_administrators_password(trial: Trial, root: SqlSession, anna: SqlSession) -> None:
    before = trial.state().auth.password_of("root")
    root("GRANT ALL ON root.** TO USER anna WITH GRANT OPTION")
    for session in (anna, SqlSession(trial, user="anna")):
        assert session.code("ALTER USER root SET PASSWORD 'other'") == DENIED
    assert trial.state().auth.password_of("root") == before


def test_other_accounts_are_listed_only_with_a_privilege(trial: Trial, root: SqlSession, anna: SqlSession) -> None:
    old_client = SqlSession(trial, user="anna", tables=False, dialect=V0_12)
    root("GRANT READ_DATA ON root.mill.** TO ROLE staff")
    for listing in ("USER", "ROLE", "USER OF ROLE staff", "PRIVILEGES OF ROLE staff", "PRIVILEGES OF USER root"):
        assert anna.code(f"LIST {listing}") == DENIED
    for listing in ("USER", "ROLE", "ROLE PRIVILEGES staff"):
        assert old_client(f"LIST {listing}") == []
    root("GRANT SECURITY ON root.** TO USER anna")
    assert anna("LIST USER") == old_client("LIST USER") == [("anna",), ("root",)]
    assert anna("LIST ROLE") == old_client("LIST ROLE") == [("staff",)]
    assert old_client("LIST ROLE PRIVILEGES staff") == [("root.mill.** : READ_DATA",)]


def test_insert_creates_only_what_its_user_may_create(root: SqlSession, anna: SqlSession) -> None:
    insert = "INSERT INTO root.farm.d (time, x) VALUES (1, 2.5)"
    for privilege in ("WRITE_DATA", "WRITE_SCHEMA", "MANAGE_DATABASE"):
        assert anna.code(insert) == DENIED
        assert root("SHOW DATABASES root.farm") == []
        root(f"GRANT {privilege} ON root.** TO USER anna")
    anna(insert)
    assert root("SELECT x FROM root.farm.d") == [(2.5,)]


def test_granted_subtree_does_not_exempt_devices_with_similar_names(trial: Trial, root: SqlSession) -> None:
    root("GRANT WRITE_DATA ON root.mill.a.**, root.mill.b.**, root.mill.c.d.x TO USER anna")
    checker = PrivilegeChecker(SimpleNamespace(state=trial.state()))  # type: ignore[arg-type]
    granted = ["root.mill.a.d", "root.mill.a.e.f", "root.mill.b.d"]
    others = ["root.mill.a0.d", "root.mill.a-.d", "root.mill.a/.d", "root.mill.c.d", "root.mill2.a.d", "root..a"]
    for devices in product(granted + others, repeat=3):
        expected = sorted(device for device in devices if device in others)
        assert checker.outside_granted_subtrees("anna", devices) == expected


def test_grant_by_tag_keeps_its_devices_when_a_name_is_reused(trial: Trial, root: SqlSession) -> None:
    root = SqlSession(trial)
    anna = SqlSession(trial, user="anna")
    root("CREATE DATABASE plant")
    root("CREATE TABLE rooms (site TAG, unit TAG, v DOUBLE)")
    root("INSERT INTO rooms VALUES (1, 'a', 'b', 1), (1, 'b', 'a', 2)")
    root("GRANT SELECT ON DATABASE plant WHERE site = 'a' TO USER anna")
    root("GRANT SELECT ON DATABASE plant WHERE site = 'b' AND place = 'b' TO USER anna")  # the table never has both
    for rename in ("site TO place", "place TO site", "site TO area", "unit TO site FORCE"):
        root(f"ALTER TABLE rooms RENAME COLUMN {rename}")
        assert anna("SELECT v FROM rooms") == [(1,)]
