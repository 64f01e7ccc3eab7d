"""Generated secrets on simulated nodes: rotation, revocation, privileges, restores and upgrades."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from iotdb_cluster.auth import AuthState, passwords
from iotdb_cluster.cluster.replicas import meta_replica
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.hashing_queue import HashingQueue
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.accounts import SessionEnded
from tests.simulator.nodes import node_name
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, 1, **SETTINGS) as cluster:
        create_devices(cluster)
        yield cluster


def create_devices(trial: Trial) -> None:
    SqlSession(trial)("CREATE ROLE devices")
    SqlSession(trial)("CREATE USERS d1, d2 WITH ROLE devices")


def new_secret(trial: Trial, name: str, user: str = "d1") -> str:
    return str(SqlSession(trial)(f"CREATE SECRET {name} FOR USER {user}")[0][1])


def log_in(trial: Trial, user: str, password: str, node: int = 1) -> SqlSession:
    sql = SqlSession(trial, node, user)
    sql.session.credential = trial.run(sql.service.handler.login(user, password, "client:1", "MQTT"))
    return sql


def is_accepted(trial: Trial, user: str, password: str, node: int = 1) -> bool:
    try:
        log_in(trial, user, password, node)
    except CallerError as error:
        if error.code is not Status.WRONG_LOGIN_PASSWORD:
            raise
        return False
    return True


def test_random_rotations_agree_with_a_model(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", Mock(side_effect=AssertionError("a device needs no scrypt")))
    root = SqlSession(trial)
    rng = random.Random(1)
    valid: dict[str, dict[str, str]] = {"d1": {}, "d2": {}}
    sessions: dict[str, SqlSession] = {}
    for _ in range(40):
        users = rng.sample(sorted(valid), rng.randint(1, 2))
        name = rng.choice("abc")
        verb = rng.choice(("CREATE", "DROP"))
        statement = f"{verb} SECRET {name} FOR USER {', '.join(users)}"
        if verb == "CREATE" and all(name not in valid[user] and len(valid[user]) < 2 for user in users):
            for user, secret in root(statement):
                valid[user][name] = secret
                sessions[secret] = log_in(trial, user, secret)
        elif verb == "DROP" and all(name in valid[user] for user in users):
            root(statement)
            for user in users:
                del valid[user][name]
        else:
            with pytest.raises(CallerError, match=r"already has|has no secret"):
                root(statement)

        assert [row[:4] for row in root("SHOW SECRETS FOR USER d1, d2")] == [
            (user, "secret", name, hashlib.sha256(secret.encode()).hexdigest()[:16])
            for user in valid
            for name, secret in valid[user].items()
        ]
        for secret, sql in sessions.items():
            assert sql.session.has_ended is (secret not in valid[sql.session.user].values())
    assert len(sessions) > 4
    for secret in ("", *sessions):
        assert is_accepted(trial, "d1", secret) is (secret in valid["d1"].values())


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_revocation_reaches_other_nodes(by_snapshot: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meta_replica, "CHECKPOINT_ENTRIES", 2)
    monkeypatch.setattr(meta_replica, "KEPT_ENTRIES", 0)
    with Trial(2, write_timeout_ms=60_000) as trial:
        create_devices(trial)
        root = SqlSession(trial)
        old, new = (log_in(trial, "d1", new_secret(trial, name), 3) for name in ("old", "new"))
        new_secret(trial, "unused", "d2")
        assert [row[5] is not None for row in root("SHOW SECRETS FOR USER d1, d2")] == [True, True, False]
        meta = trial.nodes[3].context.meta
        state = meta.state
        if by_snapshot:
            trial.simulation.network.partition([node_name(1), node_name(2)], [node_name(3)])
            trial.simulation.run_until(3_000)
        root("DROP SECRET old FOR USER d1")
        if by_snapshot:
            root("DROP USER d2")
            root("CREATE ROLE others")
            trial.simulation.run_until(5_000)
            trial.simulation.network.heal()
            trial.until(lambda: meta.state is not state)
        with pytest.raises(SessionEnded, match="this secret of user d1 was revoked"):
            old("ALTER USER d1 SET PASSWORD 'again'")
        assert new("SHOW CURRENT_USER") == [("d1",)]


def test_a_device_cannot_give_itself_another_credential(trial: Trial) -> None:
    device = log_in(trial, "d1", new_secret(trial, "first"))
    assert device.code("ALTER USER d1 SET PASSWORD 'mine'") == 803
    assert device.code("CREATE SECRET mine FOR USER d1") == 803
    assert len(device("SHOW SECRETS FOR USER d1")) == 1


def test_only_the_current_password_can_be_changed(trial: Trial) -> None:
    root = SqlSession(trial)
    root("CREATE USER anna 'first'")
    anna = log_in(trial, "anna", "first")
    anna("ALTER USER anna SET PASSWORD 'second'")
    anna("ALTER USER anna SET PASSWORD 'third'")
    outdated = trial.state().auth.password_of("anna")
    root("ALTER USER anna SET PASSWORD 'fourth'")
    assert anna.code("ALTER USER anna SET PASSWORD 'third'") == 803
    node = trial.nodes[1].context
    with pytest.raises(CallerError, match="has just changed the password"):
        trial.run(node.meta.propose(commands.AlterPassword("anna", "late", replaces=outdated), node.deadline(5_000)))

    with_secret = log_in(trial, "anna", new_secret(trial, "first", "anna"))
    root("DROP PASSWORD FOR USER anna")
    assert not is_accepted(trial, "anna", "fourth")
    root("ALTER USER anna SET PASSWORD 'fifth'")
    assert [sql.session.has_ended for sql in (log_in(trial, "anna", "fifth"), with_secret, anna)] == [
        False,
        False,
        True,
    ]


def test_privileges_and_refusals(trial: Trial) -> None:
    root = SqlSession(trial)
    manager = SqlSession(trial, user="d1", tables=False)
    statements = [
        "CREATE SECRET a FOR USER d2",
        "DROP SECRET a FOR USER d2",
        "DROP PASSWORD FOR USER d2",
        "SHOW SECRETS",
    ]
    assert {manager.code(statement) for statement in statements} == {803}
    root("GRANT MANAGE_USER TO USER d1")
    for statement in statements:
        manager(statement)
    assert manager.code("CREATE SECRET a FOR USER d2, root") == 803
    assert manager.code("CREATE USERS d3 WITH ROLE devices") == 803

    before = trial.state().auth.dump()
    for statement, message in {
        "CREATE USERS d3, root WITH ROLE devices": "exists without the role",
        "CREATE USERS d3 WITH ROLE missing": "No such role",
        'CREATE USERS "-" WITH ROLE devices': "no letter or digit",
        "CREATE SECRET a FOR USER d1, D2": "No such user D2",
        "DROP PASSWORD FOR USER root": "must keep a password",
        f"DROP SECRET isk1_{'a' * 27} FOR USER d1": "instead of its value",
        f"CREATE USERS {'d, ' * 1_000}d WITH ROLE devices": "at most 1000",
    }.items():
        with pytest.raises(CallerError, match=message):
            root(statement)
    with pytest.raises(CallerError, match="is a query"):
        root.message("CREATE SECRET unseen FOR USER d1")
    root("CREATE USERS d1, d2 WITH ROLE devices")
    assert trial.state().auth.dump() == before


def test_a_change_examines_only_its_own_accounts(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    for user in "d1", "d2":
        log_in(trial, user, new_secret(trial, "first", user))
    examined = set()
    password_of = AuthState.password_of
    monkeypatch.setattr(AuthState, "password_of", lambda auth, user: examined.add(user) or password_of(auth, user))
    new_secret(trial, "second", "d2")
    assert examined == {"d2"}


def test_secrets_survive_a_restart_and_a_restore() -> None:
    with Trial(1, 1, **SETTINGS) as source:
        create_devices(source)
        old, new = (new_secret(source, name) for name in ("old", "new"))
        SqlSession(source)("DROP SECRET old FOR USER d1")
        source.restart_all()
        assert [is_accepted(source, "d1", secret) for secret in (old, new)] == [False, True]
        assert not run_job(source, "backup").get("error")
        backup = dict(files_below(source.disk(1), "/backup"))
        assert not any(new.encode() in content for content in backup.values())
    with target_with(backup) as target:
        create_devices(target)
        replaced = [new_secret(target, "own", user) for user in ("d1", "d2")]
        assert not run_job(target, "restore").get("error")
        assert [is_accepted(target, "d1", secret) for secret in (old, new, replaced[0])] == [False, True, False]
        assert not is_accepted(target, "d2", replaced[1])


@pytest.mark.parametrize("is_same_cluster", [False, True])
def test_a_restore_revives_no_credential_that_is_known_to_be_revoked(trial: Trial, is_same_cluster: bool) -> None:
    sql = SqlSession(trial)
    for user in ("stolen", "switched", "person"):
        sql(f"CREATE USER {user} 'chosen'")
    old = {user: new_secret(trial, "first", user) for user in ("d1", "d2", "stolen")}
    snapshot = run_job(trial, "backup", repository="/repo")["result"]["snapshot"]
    rotated = new_secret(trial, "second")
    sql("DROP SECRET first FOR USER d1")
    sql("DROP USER stolen")
    sql("DROP PASSWORD FOR USER switched")
    if not is_same_cluster:
        assert not run_job(trial, "backup", repository="/repo")["failure"]
    with nullcontext(trial) if is_same_cluster else target_with(dict(files_below(trial.disk(1), "/repo"))) as target:
        for _ in range(2):  # the second restore starts from the accounts of the first
            result = run_job(target, "restore", repository="/repo", snapshot=snapshot)["result"]
            assert result["equal"]
            assert ("(stolen, switched)" if is_same_cluster else "(d1, stolen, switched)") in str(result["warnings"])
            assert [user for user, secret in old.items() if is_accepted(target, user, secret)] == ["d2"]
            assert [is_accepted(target, user, "chosen") for user in ("stolen", "switched", "person")] == [0, 0, 1]
            assert is_accepted(target, "d1", rotated) == is_same_cluster


def test_people_do_not_wait_behind_devices_with_passwords(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "COST", 2)
    root = SqlSession(trial)
    logins = {f"unit{number}": "HTTP" for number in range(60)}
    people = {"reader": "HTTP", "manager": "HTTP", "member": "HTTP", "other_port": "PostgreSQL"}
    for user in logins | people:
        root(f"CREATE USER {user} 'root'")
    root("ALTER USER root SET PASSWORD 'root'")
    root("GRANT SELECT ON DATABASE plant WHERE site = 'a' TO USER reader")
    root("GRANT MANAGE_USER TO USER manager")
    root("GRANT ROLE devices TO member")
    people["root"] = "HTTP"
    order = []

    async def log_in_from_own_host(user: str, interface: Any) -> None:
        await root.service.handler.login(user, "root", f"{user}:1", interface)
        order.append(user)

    async def log_all_in() -> None:
        await asyncio.gather(*(log_in_from_own_host(*login) for login in (logins | people).items()))

    trial.run(log_all_in())
    assert people.keys() <= set(order[:10])


async def test_cancelled_waiters_take_no_turn() -> None:
    queue = HashingQueue(1)
    order = []

    async def wait(name: str) -> None:
        async with queue.turn(name[0]):
            order.append(name)

    async with queue.turn():
        tasks = {name: asyncio.create_task(wait(name)) for name in ("a1", "a2", "a3", "b1", "b2", "c1")}
        await asyncio.sleep(0)
        tasks["c1"].cancel()
        await asyncio.sleep(0)
        tasks["a1"].cancel()  # it is still queued at the release
    tasks["b1"].cancel()  # it has just got the permit
    await asyncio.wait(tasks.values())
    await wait("d1")
    assert order == ["a2", "b2", "a3", "d1"]
