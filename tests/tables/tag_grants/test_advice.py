"""Likely mistakes with grants by tag are refused or get a warning, and no error advises lifting a limit."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import EVERY_VALUE, NORTH, refusal, values

HOLDERS = ("USER acme", "ROLE staff")


@pytest.mark.parametrize("unlimited_holder", HOLDERS)
@pytest.mark.parametrize("limited_holder", HOLDERS)
def test_lifting_a_limit_needs_force_in_either_order(
    root: SqlSession, acme: SqlSession, limited_holder: str, unlimited_holder: str
) -> None:
    root("CREATE VIEW saved AS SELECT * FROM rooms")
    for limited, unlimited, source in [
        ("rooms", "ANY", "rooms"),
        ("ANY", "rooms", "rooms"),
        ("rooms", "saved", "saved"),
    ]:
        grants = [
            f"GRANT SELECT ON {limited} WHERE site = 'north' TO {limited_holder}",
            f"GRANT SELECT ON {unlimited} TO {unlimited_holder}",
        ]
        for first, second in (grants, reversed(grants)):
            assert not root.warnings(first)
            assert f"SELECT on all devices of plant.{source}" in refusal(root, second)
            assert len(acme("LIST PRIVILEGES OF USER acme")) == 1
            root(f"{second} FORCE")
            root(first)  # a script may repeat a grant
            assert values(acme, source) == EVERY_VALUE
            for holder in HOLDERS:
                root(f"REVOKE ALL ON ANY FROM {holder}")


@pytest.mark.parametrize("holders", [HOLDERS, HOLDERS[::-1]])
def test_role_that_lifts_a_limit_needs_force(root: SqlSession, holders: tuple[str, str]) -> None:
    root("REVOKE ROLE staff FROM acme")
    root(f"GRANT SELECT {NORTH} TO {holders[0]}")
    root(f"GRANT SELECT ON ANY TO {holders[1]}")
    assert "acme would have SELECT on all devices of plant.*" in refusal(root, "GRANT ROLE staff TO acme")
    assert root("LIST ROLE OF USER acme") == []
    root("GRANT ROLE staff TO acme FORCE")
    assert not root.warnings("GRANT ROLE staff TO bolt")


def test_unrelated_grants_do_not_warn(root: SqlSession) -> None:
    east = NORTH.replace("north", "east")
    for clauses in (f"SELECT {NORTH}", "INSERT ON ANY", "SELECT ON DATABASE other", f"SELECT {east}"):
        assert not root.warnings(f"GRANT {clauses} TO USER acme WITH GRANT OPTION")
    assert not root.warnings(f"REVOKE GRANT OPTION FOR SELECT {NORTH} FROM USER acme")
    assert not root.warnings(f"REVOKE SELECT {NORTH} FROM USER acme")


def test_revoke_warns_if_another_grant_has_the_devices(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    assert "through a grant on plant.*" in root.warnings("REVOKE SELECT ON rooms FROM USER acme")[0]
    root("GRANT SELECT ON ANY WHERE site IN ('north', 'east') TO ROLE staff")
    assert "through a grant on *.*" in root.warnings(f"REVOKE SELECT {NORTH} FROM USER acme")[0]
    assert values(acme) == [1, 2, 5]


def test_typing_errors_get_advice(root: SqlSession) -> None:
    for clauses, advice in {
        "rooms WHERE unit = 'CURRENT_USER'": "in quotes",
        "plant WHERE site = 'a'": "write ON DATABASE",
        "DATABASE plnat WHERE site = 'a'": "plnat does not exist",
    }.items():
        assert advice in root.warnings(f"GRANT SELECT ON {clauses} TO USER acme")[0]
    for rest in ("TO USER acme WHERE site = 'a'", "WHERE site LIKE 'a%' TO USER acme", "WHERE (site = 'a') TO acme"):
        assert "docs/tag-grants.md" in refusal(root, f"GRANT SELECT ON rooms {rest}")
    assert "docs/tag-grants.md" not in refusal(root, "GRANT SELECT ON rooms TO acme")


def test_denials_do_not_advise_lifting_the_limit(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT ALL {NORTH} TO USER acme")
    root("CREATE TABLE units (unit TAG, v DOUBLE)")
    root("CREATE VIEW saved AS SELECT * FROM units")
    for statement in ("TABLE units", "TABLE saved", "INSERT INTO units VALUES (1, 'a', 1)", "DELETE FROM units"):
        assert "your grants by tag do not cover it" in refusal(acme, statement)
    assert "a WHERE that covers them" in refusal(acme, "INSERT INTO rooms(time, site, v) VALUES (1, 'south', 1)")

    def write_new_field() -> None:
        trial.run(acme.service.handler.insert_lines(acme.session, "plant", b"rooms,site=north v=7,rssi=1", 1))

    with pytest.raises(CallerError, match=r"'rssi'.*privilege CREATE ON plant\.rooms"):
        write_new_field()
    root("GRANT CREATE ON rooms TO USER acme")
    write_new_field()
    assert values(acme) == [1, 2, 7]
    assert "No permissions" in refusal(acme, "ALTER TABLE rooms DROP COLUMN v")


def test_a_denial_names_a_privilege_that_no_grant_has(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    assert "(DELETE ON plant.rooms): you lack this privilege" in refusal(acme, "DELETE FROM rooms")


@pytest.mark.parametrize(
    ("statement", "advice"),
    [
        ("CREATE ROLE ops", "a longer role name"),
        ("CREATE USER bob 'long-password'", "a longer user name"),
        ("CREATE USER robert 'abc'", "a longer password"),
    ],
)
def test_a_refused_account_names_the_word_that_is_too_short(root: SqlSession, statement: str, advice: str) -> None:
    assert advice in refusal(root, statement)


def test_a_write_to_a_dropped_table_says_that_it_is_missing(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT INSERT {NORTH} TO USER acme")
    root("DROP TABLE rooms")
    with pytest.raises(CallerError, match="create the table, which does not exist"):
        trial.run(acme.service.handler.insert_lines(acme.session, "plant", b"rooms,site=north v=7", 1))
