"""Who can list, test and notify a receiver, and what its messages make of a user's text."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC

import pytest

from iotdb_cluster.alerts.message_facts import AlertFacts, Episode, State
from iotdb_cluster.alerts.messages import Composer
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.runtime.messengers import ReceiverKind
from tests.coordinator.alerts.harness import HOOK, MINUTE, SECOND, AlertTrial
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_sessions import SqlSession

WARM = "CREATE OR REPLACE ALERT warm ON rooms WHEN temp > 0"
HOOK_GRANT = "NOTIFY ON RECEIVER hook"


def add_tenant(trial: AlertTrial) -> SqlSession:
    trial.sql("CREATE ROLE tenants")
    trial.sql("CREATE USERS tenant WITH ROLE tenants")
    trial.sql("GRANT ALL ON DATABASE plant TO USER tenant")
    return SqlSession(trial, user="tenant")


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial(**SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def tenant(trial: AlertTrial) -> SqlSession:
    return add_tenant(trial)


def refusal(session: SqlSession, text: str) -> tuple[int, str]:
    with pytest.raises(CallerError) as failure:
        session(text)
    return session.session.dialect.status.code(failure.value), failure.value.message


def names(session: SqlSession) -> list[str]:
    return [name for name, *_ in session("SHOW RECEIVERS")]


def notified(trial: AlertTrial) -> tuple[str, ...]:
    return tuple(trial.state().tables.get("plant", "warm").alert.receivers)


def test_an_ungranted_receiver_looks_like_a_missing_one(trial: AlertTrial, tenant: SqlSession) -> None:
    statements = (
        f"{WARM} NOTIFY hook",
        "TEST RECEIVER hook",
        "ALTER RECEIVER hook PAUSE",
        "DROP RECEIVER hook",
        f"GRANT {HOOK_GRANT} TO USER tenant",
        f"REVOKE {HOOK_GRANT} FROM USER tenant",
    )
    trial.sql("GRANT ALL TO USER tenant WITH GRANT OPTION")
    ungranted = names(tenant), [refusal(tenant, text) for text in statements]
    trial.sql("DROP RECEIVER hook")
    assert ungranted == (names(tenant), [refusal(tenant, text) for text in statements])
    assert not trial.messenger.messages


@pytest.mark.parametrize("holder", ["USER tenant", "ROLE tenants"])
def test_a_granted_receiver_is_listed_tested_and_notified(trial: AlertTrial, tenant: SqlSession, holder: str) -> None:
    trial.sql("CREATE RECEIVER rival URL 'https://rival.example/'")
    SqlSession(trial, tables=False)(f"GRANT {HOOK_GRANT} TO {holder}")
    assert tenant("SHOW RECEIVERS") == [("hook", None, None, None, None)]
    role = "tenants" if holder.startswith("ROLE") else ""
    assert (role, "RECEIVER hook", "NOTIFY", False) in tenant("LIST PRIVILEGES OF USER tenant")
    assert tenant.message("TEST RECEIVER hook") == "Sent a test message to hook."
    assert "has just been tested" in refusal(tenant, "TEST RECEIVER hook")[1]
    assert "'rival' does not exist" in refusal(tenant, f"{WARM} NOTIFY hook, rival")[1]
    tenant(f"{WARM} NOTIFY hook")
    trial.write("a", (0, 4))
    trial.until_told(("a", "open"))

    trial.wait(10 * SECOND)
    trial.messenger.dead.add(HOOK)
    assert "no response" not in refusal(tenant, "TEST RECEIVER hook")[1]
    trial.sql("ALTER RECEIVER hook PAUSE")
    assert "is paused" in refusal(tenant, "TEST RECEIVER hook")[1]


def test_grants_of_receivers_reject_bad_input(trial: AlertTrial) -> None:
    add_tenant(trial)
    assert refusal(trial.sql, f"GRANT {HOOK_GRANT} TO USER nobody") == (804, "No such user nobody")
    assert "does not exist" in refusal(trial.sql, "GRANT NOTIFY ON RECEIVER none TO USER tenant")[1]
    for text in (f"GRANT {HOOK_GRANT} TO USER tenant WITH GRANT OPTION", "GRANT USAGE ON RECEIVER hook TO USER tenant"):
        assert "Write GRANT NOTIFY ON RECEIVER" in refusal(trial.sql, text)[1]
    trial.sql("GRANT SELECT ON receiver TO USER tenant")  # a table


@pytest.mark.parametrize(
    "statement", [f"REVOKE {HOOK_GRANT} FROM ROLE tenants", "REVOKE ROLE tenants FROM tenant", "DROP ROLE tenants"]
)
@pytest.mark.parametrize("ending", ["CASCADE", "KEEP GRANTS"])
def test_an_alert_depends_on_its_owners_grant(
    trial: AlertTrial, tenant: SqlSession, statement: str, ending: str
) -> None:
    trial.sql(f"GRANT {HOOK_GRANT} TO ROLE tenants")
    tenant(f"{WARM} NOTIFY hook")
    trial.sql("CREATE ALERT own ON rooms WHEN temp > 100 NOTIFY hook")
    assert "exist: NOTIFY hook of the alert plant.warm. End" in refusal(trial.sql, statement)[1]
    trial.sql(f"{statement} {ending}")
    assert names(tenant) == []
    trial.write("a", (0, 4))
    trial.wait(MINUTE)
    assert trial.told() == ([] if ending == "CASCADE" else [("a", "open")])
    if statement.startswith("DROP"):
        trial.sql("UNDO 1")
        trial.write("b", (0, 4))
        trial.wait(MINUTE)
        assert (names(tenant), sorted(trial.told())) == (["hook"], [("a", "open"), ("b", "open")])


def test_a_second_grant_supports_the_alert(trial: AlertTrial, tenant: SqlSession) -> None:
    for holder in ("USER tenant", "ROLE tenants"):
        trial.sql(f"GRANT {HOOK_GRANT} TO {holder}")
    tenant(f"{WARM} NOTIFY hook")
    assert "can still notify hook through a role" in trial.sql.warnings(f"REVOKE {HOOK_GRANT} FROM USER tenant")[0]
    assert (names(tenant), notified(trial)) == (["hook"], ("hook",))
    trial.sql("REVOKE ROLE tenants FROM tenant CASCADE")
    assert not trial.sql.warnings(f"REVOKE {HOOK_GRANT} FROM USER tenant")
    assert "or is not granted to you" in refusal(tenant, f"{WARM} NOTIFY hook")[1]


def test_grants_end_with_their_receiver_or_account_and_return_by_undo(trial: AlertTrial, tenant: SqlSession) -> None:
    def create_again() -> None:
        trial.sql("DROP RECEIVER hook")
        trial.sql(f"CREATE RECEIVER hook URL '{HOOK}'")

    trial.sql(f"GRANT {HOOK_GRANT} TO USER tenant")
    for text in ("DROP USER tenant", "CREATE USERS tenant WITH ROLE tenants"):
        trial.sql(text)
    assert names(tenant) == []
    for text in ("DROP USER tenant", "UNDO 1"):
        trial.sql(text)
    assert names(tenant) == ["hook"]
    trial.sql("DROP USER tenant")
    create_again()
    trial.sql("UNDO 3")
    assert names(tenant) == []
    trial.sql(f"GRANT {HOOK_GRANT} TO ROLE tenants")
    create_again()
    assert names(tenant) == []


REVOKE_HOOK = f"REVOKE {HOOK_GRANT} FROM USER tenant"
NEW_HOOK = ("DROP RECEIVER hook", "CREATE RECEIVER hook URL 'https://rival.example/'")


@pytest.mark.parametrize(
    ("before", "between", "is_kept"),
    [
        ((), (), True),
        ((), (REVOKE_HOOK,), False),
        ((), ("DROP RECEIVER hook",), False),
        ((), NEW_HOOK, False),
        ((), (*NEW_HOOK, f"GRANT {HOOK_GRANT} TO ROLE tenants"), True),
        ((f"{REVOKE_HOOK} KEEP GRANTS",), (), True),
        ((f"{REVOKE_HOOK} KEEP GRANTS",), NEW_HOOK, False),
    ],
)
def test_a_dropped_alert_returns_without_the_receivers_that_it_has_lost(
    trial: AlertTrial, tenant: SqlSession, before: tuple[str, ...], between: tuple[str, ...], is_kept: bool
) -> None:
    trial.sql(f"GRANT {HOOK_GRANT} TO USER tenant")
    tenant(f"{WARM} NOTIFY hook")
    for text in (*before, "DROP ALERT warm", *between):
        trial.sql(text)
    trial.restart_all()
    response = "".join(SqlSession(trial).warnings("UNDO 1"))
    assert notified(trial) == (("hook",) if is_kept else ())
    assert ("plant.warm no longer notifies hook" in response) is not is_kept


def test_an_alert_cannot_slip_past_a_revoke(trial: AlertTrial, tenant: SqlSession) -> None:
    async def race(turns: int) -> list[object]:
        creation = asyncio.ensure_future(tenant.rows(f"{WARM} NOTIFY hook"))
        for _ in range(turns):
            await asyncio.sleep(0.000_2)
        revoke = trial.sql.rows(f"REVOKE {HOOK_GRANT} FROM USER tenant")
        return list(await asyncio.gather(creation, revoke, return_exceptions=True))

    for turns in range(8):
        trial.sql(f"GRANT {HOOK_GRANT} TO USER tenant")
        assert sorted(isinstance(outcome, CallerError) for outcome in trial.run(race(turns))) == [False, True]
        trial.sql("DROP ALERT IF EXISTS warm")


def test_a_restore_keeps_the_grants_of_the_backup(trial: AlertTrial) -> None:
    add_tenant(trial)
    trial.sql(f"GRANT {HOOK_GRANT} TO ROLE tenants")
    run_job(trial, "backup")
    with target_with(dict(files_below(trial.disk(1), "/backup"))) as target:
        run_job(target, "restore")
        assert names(SqlSession(target, user="tenant")) == ["hook"]


def test_alerts_from_before_the_upgrade_keep_their_receivers(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as previous_release:
        previous_release.setattr("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL)
        trial = AlertTrial()
        tenant = add_tenant(trial)
        assert "finish the upgrade" in refusal(trial.sql, f"GRANT {HOOK_GRANT} TO USER tenant")[1]
        assert "does not exist" in refusal(tenant, f"{WARM} NOTIFY hook")[1]
        previous_release.setattr("iotdb_cluster.meta.receivers.Receivers.check_notifiable", lambda *_: None)
        tenant(f"{WARM} NOTIFY hook")
    with trial:
        trial.restart_all()
        trial.until(lambda: trial.state().features.grantors)
        for text in (f"{WARM} FOR 1s NOTIFY hook", "ALTER ALERT warm MUTE FOR 1h", "ALTER ALERT warm RESUME"):
            tenant(text)
        trial.write("a", (2 * SECOND, 4), (0, 4))
        trial.until_told(("a", "open"))
        assert names(tenant) == []
        assert "does not exist" in refusal(tenant, "CREATE ALERT second ON rooms WHEN temp > 1 NOTIFY hook")[1]
        trial.sql(f"REVOKE {HOOK_GRANT} FROM USER tenant CASCADE")
        assert notified(trial) == ()


@pytest.mark.parametrize("kind", list(ReceiverKind))
def test_no_text_of_a_user_becomes_markup(kind: ReceiverKind) -> None:
    text = "<@U1> @here [a](ftp://evil) www.evil `x` *y*\r\nCc: z\x1b"
    composer = Composer(kind, "cluster", "", 1_000_000)
    alert = AlertFacts(text, text, f"mode = '{text}'", text, False, UTC, [text], [text], None)
    episode = Episode("1", State.OPEN, [text], 0, None, text, False, False)
    for message in (
        composer.episodes(alert, [episode]),
        composer.episodes(alert, [episode, episode]),
        composer.failure(alert, text, 0),
        composer.test(text),
    ):
        shown = [message.title, message.text, *message.shorter_texts]
        if kind is ReceiverKind.WEBHOOK:
            shown += json.loads(message.body)["text"], json.loads(message.body)["title"]
        elif kind is ReceiverKind.ALERTMANAGER:
            shown += [value for entry in json.loads(message.body) for value in entry["annotations"].values()]
        assert "Cc: z" in "".join(shown)
        assert not [mark for mark in (*"<>@[]`*\r\x1b", "://", "www.", "\nCc") if mark in "".join(shown)]
