"""Grants that users pass on, through the statements of every dialect. See also tests/meta/test_grantors_model.py."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects.versions import V0_12, V0_13
from iotdb_cluster.meta.commands import ChangeTablePrivileges
from iotdb_cluster.meta.grant_changes import GrantChange
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

USERS = ("dealer", "agent", "buyer", "other")
READ = "SELECT ON pumps"


def set_up(trial: Trial) -> SqlSession:
    root = SqlSession(trial)
    root("CREATE DATABASE plant")
    root("CREATE TABLE pumps (site TAG, flow DOUBLE)")
    root("INSERT INTO pumps VALUES (1, 'east', 1), (2, 'west', 2), (3, 'hill', 3)")
    root("CREATE ROLE dealers")
    root("CREATE ROLE people")
    root(f"CREATE USERS {', '.join(USERS)} WITH ROLE people")
    return root


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, **SETTINGS) as trial:
        set_up(trial)
        yield trial


def run(trial: Trial, *statements: str) -> None:
    """Execute statements such as "dealer: GRANT ...". Those without a user are the administrator's."""
    for statement in statements:
        user, _, text = statement.rpartition(": ")
        SqlSession(trial, user=user or "root", tables="root." not in text)(text)


def refusal(trial: Trial, statement: str) -> str:
    before = trial.state().auth.dump()
    with pytest.raises(CallerError) as failure:
        run(trial, statement)
    assert trial.state().auth.dump() == before
    return failure.value.message


def flows(trial: Trial, user: str) -> list[float]:
    session = SqlSession(trial, user=user)
    if not session("LIST PRIVILEGES OF USER " + user):
        assert session.code("TABLE pumps") == 803
        return []
    return [flow for (flow,) in session("SELECT flow FROM pumps ORDER BY flow")]


def chain(trial: Trial) -> None:
    run(
        trial,
        f"GRANT {READ} TO USER dealer WITH GRANT OPTION",
        f"dealer: GRANT {READ} WHERE site IN ('east', 'west') TO USER agent WITH GRANT OPTION",
        f"agent: GRANT {READ} WHERE site = 'west' TO USER buyer",
    )


@pytest.mark.parametrize(
    "statement",
    [f"REVOKE {READ} FROM USER dealer", "REVOKE GRANT OPTION FOR ALL ON ANY FROM USER dealer", "DROP USER dealer"],
)
@pytest.mark.parametrize(("ending", "expected"), [("cascade", [[], []]), ("KEEP GRANTS", [[1, 2], [2]])])
def test_a_chain_is_listed_and_then_revoked_or_kept(trial: Trial, statement: str, ending: str, expected: list) -> None:
    chain(trial)
    assert refusal(trial, statement) == refusal(trial, f"{statement} RESTRICT")
    assert refusal(trial, statement) == (
        "Dependent privileges exist: SELECT ON plant.pumps WHERE site IN ('east', 'west') from dealer to user agent; "
        "SELECT ON plant.pumps WHERE site = 'west' from agent to user buyer. "
        "End the statement with CASCADE to remove them too, or with KEEP GRANTS to keep them"
    )
    assert SqlSession(trial).message(f"{statement} {ending}") == ""
    assert [flows(trial, "agent"), flows(trial, "buyer")] == expected
    if expected[1]:  # the rest of the chain stays a chain
        assert "from agent to user buyer" in refusal(trial, "DROP USER agent")
    run(trial, "DROP USER agent CASCADE")
    assert "grantors" not in trial.state().auth.dump()


@pytest.mark.parametrize("dialect", [V0_12, V0_13, None], ids=["0.12", "0.13", "current"])
@pytest.mark.parametrize("statement", ["DROP USER dealer", "DROP ROLE dealers", "REVOKE {}dealers FROM dealer"])
def test_every_dialect_has_both_ways_on(trial: Trial, dialect: object, statement: str) -> None:
    session = SqlSession(trial, tables=False, **({"dialect": dialect} if dialect else {}))
    statement = statement.format("" if dialect else "ROLE ")
    for ending, is_kept in ("CASCADE", False), ("keep grants", True):
        run(trial, "CREATE ROLE dealers" if "dealers" not in trial.state().auth.roles() else "LIST ROLE")
        run(trial, "CREATE USERS dealer WITH ROLE people", "GRANT ROLE dealers TO dealer")
        run(trial, "GRANT WRITE_DATA ON root.mill.** TO ROLE dealers WITH GRANT OPTION")
        run(trial, "dealer: GRANT WRITE_DATA ON root.mill.a.** TO USER buyer")
        with pytest.raises(CallerError, match=r"WRITE_DATA ON root.mill.a.\*\* from dealer to user buyer"):
            session(statement)
        assert session.code(f"{statement} CASCADES") == session.code("DROP")
        session(f"{statement} {ending}")
        assert trial.state().auth.permits("buyer", "INSERT", "root.mill.a.s") is is_kept


def test_revoke_all_is_refused_as_a_whole(trial: Trial) -> None:
    run(trial, "GRANT ALL TO USER dealer WITH GRANT OPTION", f"dealer: GRANT {READ} TO USER buyer")
    assert "SELECT ON plant.pumps from" in refusal(trial, "REVOKE ALL FROM USER dealer")
    run(trial, "dealer: GRANT MAINTAIN TO USER agent")
    assert "MAINTAIN ON root.** from" in refusal(trial, "REVOKE MAINTAIN ON root.** FROM USER dealer")
    assert all(word in refusal(trial, "REVOKE ALL FROM USER dealer") for word in ("MAINTAIN", "SELECT"))
    run(trial, "REVOKE ALL FROM USER dealer CASCADE")
    assert [SqlSession(trial)(f"LIST PRIVILEGES OF USER {user}") for user in USERS] == [[]] * len(USERS)


def test_a_grant_of_two_grantors_lasts_until_both_have_gone(trial: Trial) -> None:
    for user in ("dealer", "agent"):
        run(trial, f"GRANT {READ} TO USER {user} WITH GRANT OPTION", f"{user}: GRANT {READ} TO USER buyer")
    assert "still has SELECT" in SqlSession(trial, user="agent").warnings(f"REVOKE {READ} FROM USER buyer")[0]
    assert "another user has passed this on" in refusal(trial, f"agent: REVOKE {READ} FROM USER buyer")
    run(trial, "DROP USER agent")
    assert flows(trial, "buyer") == [1, 2, 3]
    run(trial, "DROP USER dealer CASCADE")
    assert flows(trial, "buyer") == []


def test_cycles_support_nothing(trial: Trial) -> None:
    run(
        trial, f"GRANT {READ} TO USER dealer WITH GRANT OPTION", f"dealer: GRANT {READ} TO USER agent WITH GRANT OPTION"
    )
    assert "cannot be granted back" in refusal(trial, f"agent: GRANT {READ} TO USER dealer WITH GRANT OPTION")
    run(trial, f"agent: GRANT {READ} TO ROLE dealers WITH GRANT OPTION", "GRANT ROLE dealers TO dealer")
    run(trial, f"REVOKE {READ} FROM USER dealer CASCADE")
    assert flows(trial, "dealer") == flows(trial, "agent") == []


def test_refusals_quote_the_scope(trial: Trial) -> None:
    read = 'SELECT ON plant."a; drop user agent"'
    run(
        trial, f"GRANT {read} TO USER dealer WITH GRANT OPTION", f"dealer: GRANT {read} TO USER agent WITH GRANT OPTION"
    )
    assert f"{read} from dealer" in refusal(trial, f"REVOKE {read} FROM USER dealer")
    assert f"{read} comes from" in refusal(trial, f"agent: GRANT {read} TO USER dealer WITH GRANT OPTION")
    scope = ObjectName("plant", "a; drop user agent")
    overtaken = ChangeTablePrivileges("agent", False, True, [TablePrivilege.SELECT], scope, False, issuer="buyer")
    with pytest.raises(CallerError, match=f"you need {read} WITH GRANT OPTION"):
        GrantChange(trial.state(), overtaken)


def test_a_user_keeps_grants_only_in_their_own_name_and_learns_no_names(trial: Trial) -> None:
    chain(trial)
    revoke = f"dealer: REVOKE {READ} FROM USER agent"
    assert "exist: a grant of SELECT. End" in refusal(trial, revoke)
    run(trial, f"{revoke} KEEP GRANTS", "GRANT MANAGE_USER TO USER other")
    assert "from dealer to user buyer" in refusal(trial, "other: DROP USER dealer")
    assert "you need them WITH GRANT OPTION" in refusal(trial, "other: DROP USER dealer KEEP GRANTS")
    run(trial, "other: DROP USER dealer CASCADE")
    assert flows(trial, "buyer") == []


def test_grants_by_tag_are_narrowed_and_follow_renamed_tags(trial: Trial) -> None:
    both = "WHERE site IN ('east', 'west')"
    run(trial, f"GRANT SELECT ON DATABASE plant {both} TO USER dealer WITH GRANT OPTION")
    run(
        trial,
        f"dealer: GRANT {READ} {both} TO USER agent",
        f"dealer: GRANT SELECT ON DATABASE plant {both} TO USER buyer",
    )
    run(trial, "ALTER TABLE pumps RENAME COLUMN site TO place")
    revoke = "REVOKE SELECT ON DATABASE plant WHERE site = 'east' FROM USER dealer"
    assert "WHERE place = 'east' from dealer to user agent" in refusal(trial, revoke)
    run(
        trial,
        f"{revoke} CASCADE",
        "DROP USER dealer CASCADE",
        "ALTER TABLE pumps RENAME COLUMN place TO area",
        "UNDO 1",
    )
    assert flows(trial, "agent") == flows(trial, "buyer") == [2]
    assert "WHERE area = 'west'" in refusal(trial, "DROP USER dealer")


def test_a_grant_cannot_slip_past_a_revoke() -> None:
    with Trial(2, nodes=3) as trial:
        root = set_up(trial)
        dealer = SqlSession(trial, 2, "dealer")

        async def after(delay_ms: float, session: SqlSession, text: str) -> None:
            await asyncio.sleep(max(0, delay_ms) / 1000)
            await session.rows(text)

        async def race(lead_ms: float) -> list[BaseException | None]:
            revoke = after(-lead_ms, root, f"REVOKE {READ} FROM USER dealer")
            grant = after(lead_ms, dealer, f"GRANT {READ} TO USER buyer")
            return list(await asyncio.gather(revoke, grant, return_exceptions=True))

        winners = set()
        for lead_ms in range(-20, 21):
            root(f"GRANT {READ} TO USER dealer WITH GRANT OPTION")
            errors = trial.run(race(lead_ms))
            assert sorted(type(error).__name__ for error in errors) == ["CallerError", "NoneType"]
            assert bool(flows(trial, "buyer")) is bool(flows(trial, "dealer"))
            winners.add(errors.index(None))
            root(f"REVOKE {READ} FROM USER dealer CASCADE")
        assert winners == {0, 1}


@pytest.mark.parametrize("ending", ["CASCADE", "KEEP GRANTS"])
@pytest.mark.parametrize("drops", [("dealer", "agent"), ("agent", "dealer")])
@pytest.mark.parametrize("undos", [(1, 2), (2, 1)])
def test_undo_restores_grantors_in_any_order(trial: Trial, ending: str, drops: tuple, undos: tuple) -> None:
    chain(trial)
    before = trial.state().auth.dump()
    run(trial, *(f"DROP USER {user} {ending}" for user in drops))
    trial.restart_all()
    run(trial, *(f"UNDO {number}" for number in undos))
    assert trial.state().auth.dump() == before


def test_undo_brings_back_no_grant_whose_support_has_gone(trial: Trial) -> None:
    chain(trial)
    run(trial, "DROP USER buyer", "DROP USER agent", "CREATE USERS agent WITH ROLE people")
    run(trial, f"GRANT {READ} TO USER agent WITH GRANT OPTION")  # a namesake
    assert "not back" in SqlSession(trial).message("UNDO 1")
    run(trial, "DROP USER agent", f"REVOKE {READ} FROM USER dealer")
    assert "from dealer to user agent" in SqlSession(trial).message("UNDO 2")
    assert flows(trial, "agent") == flows(trial, "buyer") == []


def test_undo_gives_no_grant_to_a_later_role_of_the_same_name(trial: Trial) -> None:
    run(trial, f"GRANT {READ} TO USER dealer WITH GRANT OPTION", f"dealer: GRANT {READ} TO ROLE dealers")
    run(trial, "DROP USER dealer CASCADE", "DROP ROLE dealers", "CREATE ROLE dealers", "UNDO 1")
    assert SqlSession(trial)("LIST PRIVILEGES OF ROLE dealers") == []
    run(trial, "DROP ROLE dealers", "UNDO 2")
    assert "from dealer to role dealers" in refusal(trial, "DROP USER dealer")


def test_a_restore_keeps_grantors_and_ends_what_replaced_accounts_had_passed_on(trial: Trial) -> None:
    chain(trial)
    run(trial, "GRANT INSERT ON ANY TO USER other")
    run_job(trial, "backup")
    with target_with(dict(files_below(trial.disk(1), "/backup"))) as target:
        run(target, "CREATE ROLE people", "CREATE USERS buyer, other, local WITH ROLE people")
        run(target, "GRANT INSERT ON ANY TO USER buyer WITH GRANT OPTION", "GRANT SELECT ON ANY TO USER buyer")
        run(target, *(f"buyer: GRANT INSERT ON ANY TO USER {user}" for user in ("other", "local")))
        run_job(target, "restore")
        assert target.state().auth.dump()["grantors"] == trial.state().auth.dump()["grantors"]
        assert [len(SqlSession(target)(f"LIST PRIVILEGES OF USER {user}")) for user in ("other", "local")] == [1, 0]
        assert "from agent to user buyer" in refusal(target, "DROP USER dealer")


def test_grants_have_no_grantor_until_all_nodes_are_upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as previous_release:
        previous_release.setattr("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL)
        trial = Trial(1, nodes=1, replication=1)
        set_up(trial)
        chain(trial)
        assert "grantors" not in trial.state().auth.dump()
    with trial:
        trial.restart_all()
        trial.until(lambda: trial.state().features.grantors)
        run(trial, f"dealer: GRANT {READ} TO USER other", f"agent: REVOKE {READ} WHERE site = 'west' FROM USER buyer")
        run(trial, "DROP USER dealer CASCADE")
        assert [flows(trial, user) for user in ("agent", "buyer", "other")] == [[1, 2], [], []]
