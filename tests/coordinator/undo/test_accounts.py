"""UNDO brings back users and roles, but no access that was taken away since. Only the administrator runs it."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.undo.support import listed, slip
from tests.coordinator.views.support import create_user, refuses


def privileges(sql, user="clerk"):
    return sql(f"LIST PRIVILEGES OF USER {user}")


@pytest.fixture
def clerk(trial, sql):
    session = create_user(trial, "clerk", "SELECT, CREATE, DELETE ON DATABASE plant")
    for statement in (
        "CREATE ROLE staff",
        "GRANT INSERT ON meters WHERE meter = 'a' TO ROLE staff",
        "GRANT ROLE staff TO clerk",
    ):
        sql(statement)
    return session


def test_user_returns_with_its_grants_secrets_and_views(trial, sql, clerk):
    clerk("CREATE VIEW mine AS SELECT count(*) AS n FROM meters")
    sql("CREATE SECRET old FOR USER clerk")
    sql("CREATE SECRET new FOR USER clerk")
    sql("DROP SECRET old FOR USER clerk")

    def account():
        return privileges(sql), sql("SHOW SECRETS FOR USER clerk"), trial.state().auth.password_of("clerk")

    before = account(), sql("SELECT * FROM mine")
    number = slip(sql, "DROP USER clerk")
    refuses(sql, "SELECT * FROM mine", "owner")
    trial.restart_all()
    sql(f"UNDO {number}")
    assert (account(), sql("SELECT * FROM mine")) == before


@pytest.mark.parametrize("drops", [("ROLE staff", "USER clerk"), ("USER clerk", "ROLE staff")])
@pytest.mark.parametrize("order", [reversed, list])
@pytest.mark.usefixtures("clerk")
def test_user_and_role_return_in_any_order(sql, drops, order):
    before = privileges(sql)
    numbers = [slip(sql, f"DROP {account}") for account in drops]
    for number in order(numbers):
        sql(f"UNDO {number}")
    assert privileges(sql) == before


@pytest.mark.usefixtures("clerk")
def test_new_accounts_inherit_nothing_from_dropped_ones_of_their_names(trial, sql):
    user, role = slip(sql, "DROP USER clerk"), slip(sql, "DROP ROLE staff")
    create_user(trial, "clerk")
    refuses(sql, f"UNDO {user}", "there is a new user clerk")
    sql(f"UNDO {role}")
    assert privileges(sql) == []


@pytest.mark.usefixtures("clerk")
def test_a_role_returns_to_its_member_although_a_dropped_namesake_had_it_too(trial, sql):
    sql("DROP USER clerk")
    create_user(trial, "clerk")
    sql("GRANT ROLE staff TO clerk")
    before = privileges(sql)
    sql(f"UNDO {slip(sql, 'DROP ROLE staff')}")
    assert privileges(sql) == before != []


def test_only_the_administrator_lists_undoes_and_purges(sql, clerk):
    note = clerk.undo_note("DELETE FROM meters")
    ((number, row),) = listed(sql).items()
    assert note.startswith(f"The administrator can revert this with UNDO {number} until 20")
    assert (row["user"], row["statement"], row["until"] - row["time"]) == ("clerk", "DELETE FROM meters", 86_400_000)
    sql("GRANT ALL TO USER clerk FORCE")
    for statement in ("SHOW UNDO", f"UNDO {number}", "PURGE UNDO"):
        with pytest.raises(CallerError, match="only the administrator"):
            clerk(statement)
