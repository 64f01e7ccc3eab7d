"""The privileges of IoTDB 1.0+, and how they interact with those of 0.12."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.auth import AuthState, GroupedPrivilege, Privilege
from iotdb_cluster.auth.grouped_privileges import detailed_code, parse_privileges
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.grant_changes import GrantChange

SERIES = ["root.a.d.s", "root.a.d.t", "root.a.e.s", "root.b.d.s"]
PATTERNS = ["root.**", "root.a.**", "root.a.d.**", "root.a.d.s"]
READ, WRITE = GroupedPrivilege.READ_DATA, GroupedPrivilege.WRITE_DATA
CHANGES = st.tuples(st.booleans(), st.sampled_from([READ, WRITE]), st.sampled_from(PATTERNS))


def covered(pattern: str) -> set[str]:
    form = re.escape(pattern).replace(re.escape("**"), ".*")
    return {path for path in SERIES if re.fullmatch(form, path)}


def grant_grouped(auth: AuthState, *fields: Any) -> None:
    change(auth, commands.GrantGrouped(*fields))


def revoke_grouped(auth: AuthState, *fields: Any) -> None:
    change(auth, commands.RevokeGrouped(*fields))


def change(auth: AuthState, command: commands.GrantCommand) -> None:
    state = MetaState()
    state.auth = auth
    GrantChange(state, command).commit()


@given(st.lists(CHANGES, max_size=8))
def test_permissions_match_a_set_model_after_random_grants_and_revokes(
    changes: list[tuple[bool, GroupedPrivilege, str]],
) -> None:
    auth = AuthState()
    auth.create_user("user", "hash")
    held: set[tuple[GroupedPrivilege, str]] = set()
    for grant, privilege, pattern in changes:
        inside = {item for item in held if item[0] is privilege and covered(item[1]) <= covered(pattern)}
        if grant:
            grant_grouped(auth, "user", False, [privilege], [pattern], False)
            held.add((privilege, pattern))
        elif inside:
            revoke_grouped(auth, "user", False, [privilege], [pattern])
            held -= inside
        else:
            with pytest.raises(CallerError, match="does not have"):
                revoke_grouped(auth, "user", False, [privilege], [pattern])
    auth = AuthState.load(auth.dump())
    assert {(path, name) for _, path, name, _ in auth.grouped_rows("user", False)} == {
        (path, item) for item, path in held
    }
    writes = {path for privilege, pattern in held if privilege is WRITE for path in covered(pattern)}
    reads = writes | {path for privilege, pattern in held if privilege is READ for path in covered(pattern)}
    assert {path for path in SERIES if auth.permits("user", "INSERT", path)} == writes
    assert {path for path in SERIES if auth.permits("user", "QUERY", path)} == reads - writes | (reads & writes)
    readable = auth.readable("user", schema=False)
    assert readable is None or {path for pattern in readable for path in covered(pattern)} == reads


def test_0_12_grants_can_be_listed_and_revoked_as_1_0_privileges() -> None:
    auth = AuthState()
    auth.create_user("user", "hash")
    before = auth.dump()
    assert "later" not in before  # older releases must be able to read it
    auth.grant_user("user", [Privilege.READ_TIMESERIES], "root.a")
    auth.grant_user("user", [Privilege.ALL], "root.b")
    assert auth.readable("user", schema=False) == ("root.a", "root.a.**", "root.b", "root.b.**")
    assert ("", "root.a.**", "READ_DATA", False) in auth.grouped_rows("user", False)
    revoke_grouped(auth, "user", False, [READ], ["root.a.**"])
    revoke_grouped(auth, "user", False, [WRITE], ["root.b.**"])
    assert not auth.permits("user", "QUERY", "root.a.d.s")
    assert auth.permits("user", "QUERY", "root.b.d.s")
    assert not auth.permits("user", "INSERT", "root.b.d.s")


def test_dropping_a_role_removes_its_privileges_from_its_users() -> None:
    auth = AuthState()
    auth.create_user("user", "hash")
    auth.create_role("role")
    grant_grouped(auth, "role", True, [READ], ["root.a.**"], True)
    auth.grant_role("role", "user")
    assert auth.permits("user", "QUERY", "root.a.d.s")
    assert auth.may_grant("user", [READ], ["root.a.d.**"])
    assert not auth.may_grant("user", [READ], ["root.**"])
    grant_grouped(auth, "user", False, [GroupedPrivilege.WRITE_DATA], ["root.b.**"], True)
    assert auth.may_grant("user", [GroupedPrivilege.WRITE_DATA], ["root.b.d"])
    assert not auth.may_grant("user", [READ], ["root.b.d"])  # WRITE_DATA implies reading, but not granting READ_DATA
    auth.drop_role("role")
    auth.create_role("role")
    auth.grant_role("role", "user")
    assert not auth.permits("user", "QUERY", "root.a.d.s")


def test_parse_privileges_expands_groups_and_rejects_invalid_names_and_paths() -> None:
    assert parse_privileges(["READ", "READ_DATA"], ["root.a.**"]) == (READ, GroupedPrivilege.READ_SCHEMA)
    assert parse_privileges(["ALL"], ["root.**"]) == tuple(GroupedPrivilege)
    for words, path, code in (
        (["NOSUCH"], "root.**", Status.SQL_PARSE_ERROR),
        (["ALL"], "root.a.**", Status.QUERY_PROCESS_ERROR),
        (["READ"], "root.*.a", Status.ILLEGAL_PARAMETER),
    ):
        with pytest.raises(CallerError) as caught:
            parse_privileges(words, [path])
        assert caught.value.code == code
    assert (detailed_code("User x already exists"), detailed_code("Role x does not exist")) == (805, 808)
