"""SYSTEM and SECURITY in the tree, and the revocation of privileges that are not granted."""

from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_revoke_removes_what_is_granted_and_names_what_remains() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        root = SqlSession(trial, tables=False)
        anna = SqlSession(trial, user="anna", tables=False)
        root("CREATE USER anna 'secret'")
        root("GRANT SYSTEM ON root.** TO USER anna")
        anna("CREATE DATABASE root.mill")
        assert anna.code("CREATE ROLE staff") == 803
        root("GRANT SECURITY, READ_DATA ON root.** TO USER anna")
        anna("CREATE ROLE staff")
        root("REVOKE USE_CQ ON root.** FROM USER anna")
        assert not root.warnings("REVOKE SYSTEM, SECURITY, WRITE ON root.** FROM USER anna")
        assert root.warnings("REVOKE READ ON root.mill.** FROM USER anna") == ("anna still has READ_DATA on root.**.",)
        assert root("LIST PRIVILEGES OF USER anna") == [("", "root.**", "READ_DATA", False)]
