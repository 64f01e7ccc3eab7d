"""An undo shows its rows to nobody who could not read them before the statement, and names the grants to revoke."""

import random
from contextlib import suppress
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState, access_history
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from tests.coordinator.undo.support import READINGS, everything, insert, listed, readings, slip, tree_session
from tests.coordinator.views.support import CREATE_HOURLY, create_user
from tests.support.simulated_sessions import SqlSession

SHARED = "CREATE SCREEN wall CHARTS ('database=plant&table=meters&field=kw&all{}')", "SHARE SCREEN wall"


def remedies(sql, statement):
    """Run an UNDO that must be refused for its readers, and return the statements that the refusal names."""
    with pytest.raises(CallerError, match=r"nothing was changed: .* could not read these rows") as refusal:
        sql(statement)
    return refusal.value.message.partition("First run ")[2].split("; ")


def run(sql, *statements):
    for statement in statements:
        sql(statement)


@pytest.mark.parametrize(
    ("mistake", "changes", "remedy"),
    [
        (
            "ALTER TABLE meters DROP COLUMN note",
            ["GRANT SELECT ON ANY TO USER `a-b.c`"],
            "REVOKE SELECT ON ANY FROM USER `a-b.c`",
        ),
        (
            "ALTER TABLE meters DROP COLUMN model",
            ["GRANT SELECT ON meters WHERE meter = 'b' TO USER `a-b.c`"],
            "REVOKE SELECT ON plant.meters WHERE meter = 'b' FROM USER `a-b.c`",
        ),
        ("DROP DATABASE plant", ["GRANT ROLE staff TO `a-b.c`"], "REVOKE ROLE staff FROM `a-b.c`"),
        (
            "UPDATE meters SET note = NULL WHERE meter = 'c'",
            ["GRANT SELECT ON DATABASE plant TO ROLE idle"],
            "REVOKE SELECT ON DATABASE plant FROM ROLE idle",
        ),
        (
            "UPDATE meters SET model = 'hidden'",
            ["GRANT SELECT ON saved TO USER `a-b.c`"],
            "REVOKE SELECT ON plant.saved FROM USER `a-b.c`",
        ),
        (
            "DELETE FROM meters WHERE kw > 2",
            ["GRANT SELECT ON hourly WHERE meter = 'a' TO USER `a-b.c`"],
            "REVOKE SELECT ON plant.hourly WHERE meter = 'a' FROM USER `a-b.c`",
        ),
        (
            "DELETE DEVICES FROM meters WHERE meter = 'b'",
            ["CREATE VIEW public AS SELECT * FROM saved"],
            "REVOKE SELECT ON plant.public FROM USER `a-b.c`",
        ),
        ("DELETE FROM meters", ["ALTER TABLE meters RENAME TO public"], "ALTER TABLE plant.public RENAME TO meters"),
        ("DROP VIEW saved", ["GRANT SELECT ON saved TO ROLE idle"], "REVOKE SELECT ON plant.saved FROM ROLE idle"),
        ("DROP MATERIALIZED VIEW hourly", ["GRANT ROLE staff TO `a-b.c`"], "REVOKE ROLE staff FROM `a-b.c`"),
        ("DROP TABLE meters", [SHARED[0].format(""), SHARED[1]], "UNSHARE SCREEN wall"),
    ],
)
def test_a_new_reader_is_named_with_the_statement_that_removes_it(trial, sql, mistake, changes, remedy):
    run(sql, CREATE_HOURLY, "CREATE VIEW saved AS SELECT * FROM meters", "CREATE USER `a-b.c` 'secret-123456'")
    run(sql, "CREATE ROLE staff", "GRANT SELECT ON DATABASE plant TO ROLE staff", "CREATE ROLE idle")
    run(sql, "GRANT ROLE idle TO `a-b.c`", "GRANT SELECT ON public TO USER `a-b.c`")
    before = everything(sql)
    number = slip(sql, mistake)
    run(sql, *changes)
    trial.restart_all()

    assert remedies(sql, f"UNDO {number}") == remedies(sql, f"UNDO {number} FORCE") == [remedy]
    assert listed(sql)[number]["state"] == "AVAILABLE"
    run(sql, remedy, f"UNDO {number}")
    assert everything(sql) == before


@pytest.mark.parametrize("mistake", ["DROP TABLE meters", "DELETE FROM meters", "ALTER TABLE meters DROP COLUMN kw"])
def test_everyday_changes_of_accounts_are_no_obstacle(trial, sql, mistake):
    run(sql, "CREATE ROLE units", "GRANT SELECT, INSERT ON DATABASE plant WHERE meter = current_user TO ROLE units")
    run(sql, "CREATE ROLE staff", "GRANT SELECT ON meters TO ROLE staff")
    for name in ("absent", "away", "moved"):
        create_user(trial, name, "SELECT ON meters")
    create_user(trial, "acme", "SELECT ON DATABASE plant WHERE meter IN ('a', 'b')")
    absent = slip(sql, "DROP USER absent")
    number = slip(sql, mistake)

    create_user(trial, "newco", "SELECT ON DATABASE plant WHERE meter = 'x'")
    create_user(trial, "writer", "INSERT ON DATABASE plant")
    create_user(trial, "unit7")
    run(sql, "GRANT ROLE units TO unit7", f"UNDO {absent}", f"UNDO {slip(sql, 'DROP USER away')}")
    run(sql, "REVOKE SELECT ON meters FROM USER moved", "GRANT ROLE staff TO moved")
    sql("REVOKE SELECT ON DATABASE plant WHERE meter = 'b' FROM USER acme")
    sql("GRANT SELECT ON DATABASE plant WHERE meter = 'y' TO USER acme")
    run(sql, SHARED[0].format('&where=["meter","x"]'), SHARED[1])
    sql("CREATE TABLE IF NOT EXISTS meters (meter TAG, note STRING)")
    insert(sql, [(-5, "x", "new"), (-5, "unit7", "new")], "time, meter, note")

    sql(f"UNDO {number}")
    assert readings(sql)[2:] == READINGS


@pytest.mark.parametrize("account", ["USER acme", "ROLE staff"])
def test_an_account_that_was_dropped_before_an_upgrade_is_no_new_reader(trial, sql, account):
    create_user(trial, "acme")
    run(sql, "CREATE ROLE staff", "GRANT SELECT ON meters TO ROLE staff", "GRANT ROLE staff TO acme")
    with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):
        rows, dropped = slip(sql, "DELETE FROM meters"), slip(sql, f"DROP {account}")
    run(sql, f"UNDO {dropped}", f"UNDO {rows}")
    assert readings(SqlSession(trial, user="acme")) == READINGS


def test_an_account_that_was_new_stays_so_after_the_undo_of_its_drop(trial, sql):
    number = slip(sql, "DELETE FROM meters")
    create_user(trial, "acme", "SELECT ON meters")
    sql(f"UNDO {slip(sql, 'DROP USER acme')}")
    assert remedies(sql, f"UNDO {number}") == ["REVOKE SELECT ON plant.meters FROM USER acme"]


def test_another_account_of_the_same_name_is_a_new_reader(trial, sql):
    create_user(trial, "acme", "SELECT ON meters")
    number = slip(sql, "DELETE FROM meters WHERE meter = 'a'")
    sql("DROP USER acme")
    create_user(trial, "acme", "SELECT ON meters")
    assert remedies(sql, f"UNDO {number}") == ["REVOKE SELECT ON plant.meters FROM USER acme"]


def test_for_many_new_members_the_grant_of_their_role_is_named(trial, sql):
    run(sql, "CREATE ROLE staff", "GRANT SELECT ON meters TO ROLE staff")
    number = slip(sql, "DELETE FROM meters")
    for name in (f"clerk{count}" for count in range(6)):
        create_user(trial, name)
        sql(f"GRANT ROLE staff TO {name}")
    assert remedies(sql, f"UNDO {number}") == ["REVOKE SELECT ON plant.meters FROM ROLE staff"]


@pytest.mark.parametrize(
    "mistake", ["DELETE FROM root.yard.**", "DELETE TIMESERIES root.yard.**", "DELETE DATABASE root.yard"]
)
def test_readers_of_the_tree_are_compared_by_series(trial, sql, mistake):
    tree = tree_session(trial)
    tree("INSERT INTO root.yard.crane (time, tons, rpm) VALUES (1, 2.5, 900)")
    run(
        sql,
        "CREATE VIEW yard (machine TAG, tons DOUBLE FIELD) AS root.yard.**",
        "CREATE VIEW lifts AS SELECT * FROM yard",
    )
    for name in ("hoist", "guest", "clerk", "analyst"):
        create_user(trial, name)
    tree("GRANT READ_DATA ON root.yard.** TO USER clerk")
    number = slip(tree, mistake)
    run(tree, "GRANT WRITE_DATA ON root.yard.hoist.** TO USER hoist", "GRANT READ_DATA ON root.** TO USER clerk")
    run(
        tree,
        "INSERT INTO root.yard.hoist (time, tons) VALUES (2, 1.5)",
        "GRANT WRITE_DATA ON root.yard.crane.rpm TO USER guest",
    )
    run(sql, "GRANT SELECT ON lifts TO USER analyst", "GRANT SELECT ON yard TO USER hoist")
    run(sql, "CREATE SCREEN near CHARTS ('s=root.yard.*.tons')", "CREATE SCREEN far CHARTS ('s=root.dock.*.tons')")
    run(sql, "SHARE SCREEN near", "SHARE SCREEN far")

    named = remedies(tree, f"UNDO {number}")
    assert named == [
        "REVOKE SELECT ON plant.lifts FROM USER analyst",
        "REVOKE WRITE_DATA ON root.yard.crane.rpm FROM USER guest",
        "UNSHARE SCREEN near",
    ]
    run(sql, named[0], named[2])
    run(tree, named[1], f"UNDO {number}")
    assert tree("SELECT tons FROM root.yard.crane") == [(2.5,)]


USERS, ROLES, METERS = ("anna", "bert", "carl"), ("north", "south"), ("anna", "bert", "m1", "m2")
RELATIONS = ("units", "spare", "saved", "summed")


def _random_change(chance, sql):
    user, role, name = chance.choice(USERS), chance.choice(ROLES), chance.choice(RELATIONS)
    holder = chance.choice([f"USER {user}", f"ROLE {role}"])
    scope = chance.choice([name, name, "DATABASE plant"])
    tag = chance.choice(["site", "unit"])
    values = ", ".join(chance.sample([*map(repr, METERS), "current_user"], chance.randint(1, 2)))
    where = chance.choice(["", *[f"WHERE {tag} IN ({values})"] * 4])
    statements = [
        *[[f"GRANT SELECT ON {scope} {where} TO {holder} FORCE"]] * 3,
        [f"REVOKE SELECT ON {scope} {where} FROM {holder}"],
        [f"GRANT ROLE {role} TO {user}"],
        [f"REVOKE ROLE {role} FROM {user}"],
        [f"DROP ROLE {role}", f"CREATE ROLE {role}"],
        ["ALTER TABLE units RENAME TO spare"],
        ["ALTER TABLE spare RENAME TO units"],
        [
            f"ALTER TABLE units RENAME COLUMN {old} TO {new} FORCE"
            for old, new in (("site", "x"), ("unit", "site"), ("x", "unit"))
        ],
    ]
    with suppress(CallerError):  # many of them do not apply
        run(sql, *chance.choice(statements))


def _visible(trial, device):
    """Return the users whose queries show the device with a number, each with the view, or "" for the table."""
    pairs = set()
    for user in USERS:
        for name in RELATIONS:
            with suppress(CallerError):
                if SqlSession(trial, user=user)(f"SELECT n FROM {name} WHERE n = {device}"):
                    pairs.add((user, name if name in ("saved", "summed") else ""))
    return pairs


def _has_gain(before, after):
    """Return whether somebody has a new way to the rows. A view may show less than its table, or than another."""
    return any((user, "") not in before for user, _ in after - before)


@pytest.mark.parametrize("seed", range(2))
def test_an_undo_is_refused_exactly_if_queries_show_a_new_reader(trial, seed):
    chance, sql = random.Random(seed), SqlSession(trial)
    run(sql, "CREATE DATABASE plant", "CREATE TABLE units (site TAG, unit TAG, n DOUBLE)")
    run(sql, *(f"CREATE ROLE {role}" for role in ROLES), *(f"CREATE USER {user} 'secret-123456'" for user in USERS))
    devices = list(enumerate(zip(METERS, METERS[1:] + METERS[:1], strict=True)))
    rows = [(time, *tags, number) for number, tags in devices for time in range(11)]
    sql(f"INSERT INTO units VALUES {', '.join(map(repr, rows))}")
    sql("CREATE VIEW saved AS SELECT * FROM units")
    sql(
        "CREATE MATERIALIZED VIEW summed AS "
        "SELECT date_bin(1h, time) AS time, site, unit, max(n) AS n FROM units GROUP BY 1, 2, 3"
    )

    refusals = []
    for time in range(10):  # each device keeps the row at time 10, which shows who can read it
        table, deleted = (
            next(own for own in trial.state().tables.tables("plant") if own.is_base_table),
            chance.randrange(4),
        )
        before = _visible(trial, deleted)
        number = slip(
            sql, f"DELETE FROM {table.name} WHERE time = {time} AND {table.tags[0].name} = '{METERS[deleted]}'"
        )
        for _ in range(4):
            _random_change(chance, sql)
        refusals.append(0)
        while _has_gain(before, _visible(trial, deleted)):
            run(sql, *remedies(sql, f"UNDO {number}"))
            refusals[-1] += 1
            assert refusals[-1] <= 2  # a table that gets its name back may meet other grants
        sql(f"UNDO {number}")
    assert any(refusals)
    assert not all(refusals)


def test_the_history_has_only_changes_and_ends_with_the_records(trial, sql, monkeypatch):
    monkeypatch.setattr(access_history, "FORMER_CHARS_PER_SUBJECT_MAX", 300)
    create_user(trial, "acme", "SELECT ON meters")
    slip(sql, "DELETE FROM meters WHERE meter = 'a'")
    assert not trial.state().access_history

    sizes = []
    for count in range(10, 30):
        sql(f"GRANT SELECT ON t{count} TO USER acme")
        slip(sql, f"UPDATE meters SET kw = {count} WHERE meter = 'b'")
        sql(f"REVOKE SELECT ON t{count} FROM USER acme")
        sizes.append(len(str(trial.state().access_history.dump())))
    assert sizes[-1] <= sizes[9] + 10
    assert MetaState.load(trial.state().dump()).dump() == trial.state().dump()
    sql("PURGE UNDO")
    assert not trial.state().access_history
