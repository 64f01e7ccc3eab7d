"""A limited sender's forbidden rows change no definition, and its other rows cannot lock anyone out."""

import asyncio
from itertools import permutations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects.write_outcomes import is_account_limit
from iotdb_cluster.tables.catalog import Category, Table
from tests.support.line_protocol import rejected_lines
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import refusal, values
from tests.tables.tag_grants.test_writes import OWN_UNIT, publish

UNIT = ("unit", ClientType.STRING, Category.TAG)
USUAL = "plant", "rooms,site=north,unit={} v={}"
UNUSUAL = [
    ("plant/default", USUAL[1]),
    ("Plant", USUAL[1]),
    ("plant", "Rooms,site=north,unit={} v={}"),
    ("plant", "rooms,Site=north,UNIT={} V={}"),
]


def field(name: str, kind: ClientType = ClientType.DOUBLE) -> tuple[str, ClientType, Category]:
    return name, kind, Category.FIELD


def rooms(trial: Trial) -> Table:
    return trial.state().tables.get("plant", "rooms")


def send_value(trial: Trial, sql: SqlSession, form: tuple[str, str], value: int) -> list[int]:
    bucket, line = form
    return trial.run(rejected_lines(sql, f"{line.format(sql.session.user, value)} {value}000000", bucket))


def test_forbidden_rows_create_and_claim_nothing(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root("GRANT INSERT ON ANY WHERE unit = current_user TO ROLE staff")
    root("GRANT CREATE ON ANY TO ROLE staff")
    root("CREATE MQTT RULE gates TOPIC 'gates/{unit}' INTO gates")
    assert publish(trial, acme, "unknown", v=1)  # this creates the table of kept messages
    before = trial.state().tables.dump()
    for table in ("rooms", "gates"):
        for bucket in ("plant/default", "other"):
            body = f'{table},unit=typo,junk=1 co2="n/a" 1\n{table} v=1 1\n{table} unit="acme" 1'
            assert trial.run(rejected_lines(acme, body, bucket)) == [1, 2, 3]
        with pytest.raises(CallerError, match="a row with unit = 'typo'"):
            acme.insert(table, [UNIT, field("co2")], [(5, "typo", 1.0)])
    assert "a row with" in publish(trial, acme, "gates/typo", v=1)
    assert "a row with" in refusal(acme, "INSERT INTO rooms(time, unit) VALUES ('2020-01-01 00:00:00.0001', 'typo')")
    assert trial.state().tables.dump() == before


def test_only_the_permitted_rows_of_a_write_add_columns(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON rooms TO ROLE staff")
    body = 'rooms,unit=typo,junk=1 co2="n/a" 5000000\nrooms,unit=acme co2=400 5000000'
    assert trial.run(rejected_lines(acme, body)) == [1]
    with pytest.raises(CallerError, match="a row with unit = 'typo'"):
        acme.insert("rooms", [UNIT, field("junk"), field("hum")], [(5, "typo", 1.0, 2.0), (5, "acme", None, 40.0)])
    assert root("SELECT * FROM rooms WHERE time = 5") == [(5, None, "acme", None, None, 400, 40)]


@pytest.mark.parametrize("form", UNUSUAL)
def test_the_first_spelling_locks_nobody_out(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession, form: tuple[str, str]
) -> None:
    root(OWN_UNIT)
    for value, (sql, used) in enumerate([(acme, form), (bolt, USUAL), (root, USUAL), (bolt, form)], 7):
        assert send_value(trial, sql, used, value) == []
    assert values(root, "rooms WHERE site = 'north' AND unit IS NOT NULL AND v > 6") == [7, 8, 9, 10]
    assert send_value(trial, acme, ("plant/hourly", USUAL[1]), 11) == [1]


def test_a_limited_sender_does_not_decide_the_spelling_of_a_column(
    trial: Trial, root: SqlSession, acme: SqlSession
) -> None:
    root(OWN_UNIT)
    assert trial.run(rejected_lines(root, "rooms other=1 1000000")) == []
    for value, (sql, form) in enumerate([(acme, UNUSUAL[-1]), (root, USUAL), (acme, UNUSUAL[-1])], 7):
        assert send_value(trial, sql, form, value) == []
    assert values(root, "rooms WHERE site = 'north' AND v > 6") == [7, 8, 9]


def test_a_sender_that_may_create_tables_keeps_its_policies_apart(
    trial: Trial, root: SqlSession, acme: SqlSession
) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON DATABASE plant TO ROLE staff")
    assert send_value(trial, acme, ("plant/hourly", USUAL[1]), 7) + send_value(trial, acme, USUAL, 8) == []
    assert (values(root, "rooms WHERE v > 6"), values(root, "rooms__autogen")) == ([7], [8])


@pytest.mark.parametrize("form", UNUSUAL[1:3])
def test_a_sender_that_may_create_tables_keeps_another_case_apart(
    trial: Trial, root: SqlSession, acme: SqlSession, form: tuple[str, str]
) -> None:
    root(OWN_UNIT)
    for value, (sql, used) in enumerate([(acme, USUAL), (acme, form), (root, form)], 7):
        assert send_value(trial, sql, used, value) == []
    assert (values(root, "rooms WHERE v > 6"), values(root, "rooms__2")) == ([7, 8], [9])


@pytest.mark.parametrize("setup", ["GRANT CREATE ON rooms TO ROLE staff", "ALTER TABLE rooms ADD COLUMN v__2 DOUBLE"])
def test_a_field_that_can_have_its_own_column_does_not_overwrite_one_in_another_case(
    trial: Trial, root: SqlSession, acme: SqlSession, setup: str
) -> None:
    root(OWN_UNIT)
    root(setup)
    for fields in "v=7", "V=230":
        assert trial.run(rejected_lines(acme, f"rooms,unit=acme {fields} 5000000")) == []
    assert root("SELECT v, v__2 FROM rooms WHERE time = 5") == [(7, 230)]


def test_one_senders_type_hides_no_value_of_another(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON rooms TO ROLE staff")
    assert trial.run(rejected_lines(acme, 'rooms,unit=acme co2="n/a" 5000000')) == []
    acme.insert("rooms", [UNIT, field("hum", ClientType.STRING)], [(5, "acme", "n/a")])
    line = "rooms,unit=bolt v=7,co2=400,hum=40 6000000"
    assert trial.run(rejected_lines(bolt, f"{line}\nrooms,unit=bolt v=8,n=1i 7000000")) == [1]
    root("ALTER TABLE rooms DROP COLUMN co2")
    root("ALTER TABLE rooms ADD COLUMN hum__double DOUBLE")
    assert trial.run(rejected_lines(bolt, line)) == []
    assert root("SELECT v, co2, hum__double FROM rooms WHERE time = 6") == [(7, 400, 40)]

    # A limited sender widens only the columns that such senders have added.
    assert trial.run(rejected_lines(root, "rooms,unit=acme starts=1i 8000000")) == []
    assert trial.run(rejected_lines(acme, "rooms,unit=acme n=0.5 8000000\nrooms,unit=acme starts=0.5 9000000")) == [2]
    for sql, other in permutations((acme, bolt)):
        assert other.session.user in str(root("SHOW CREATE TABLE rooms"))
        assert other.session.user not in str(sql("SHOW CREATE TABLE rooms"))


def test_all_interfaces_share_one_quota_of_columns(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON rooms TO ROLE staff")
    root("CREATE MQTT RULE quota TOPIC 'quota/{site}/{unit}' INTO rooms")
    assert publish(trial, acme, "quota/a/acme", **{f"m{number}": 1 for number in range(100)}) == ""
    acme.insert("rooms", [UNIT, *(field(f"t{number}") for number in range(100))], [(5, "acme", *[1.0] * 100)])

    async def send_at_once() -> list[list[int]]:
        bodies = ("\n".join(f"rooms,unit=acme {key}{number}=1 5000000" for number in range(200)) for key in "abc")
        return await asyncio.gather(*(rejected_lines(acme, body) for body in bodies))

    trial.run(send_at_once())
    publish(trial, acme, "quota/b/acme", more=1)
    with pytest.raises(CallerError, match="500 columns") as failure:
        acme.insert("rooms", [UNIT, field("more")], [(5, "acme", 1.0)])
    assert is_account_limit(failure.value)
    assert len(rooms(trial).fields) == 1 + 500

    assert trial.run(rejected_lines(bolt, "rooms,unit=bolt door=1 5000000")) == []
    root("ALTER TABLE rooms DROP COLUMN t0")
    acme.insert("rooms", [UNIT, field("more")], [(5, "acme", 1.0)])


def test_changing_tag_keys_leave_room_for_other_tags(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    root("GRANT CREATE ON rooms TO ROLE staff")
    body = "\n".join(f"rooms,unit=acme,k{number}=1 v=1 5000000" for number in range(100))
    assert trial.run(rejected_lines(acme, body)) == list(range(11, 101))
    with pytest.raises(CallerError, match="10 tags"):
        acme.insert("rooms", [UNIT, ("more", *UNIT[1:])], [(5, "acme", "1")])
    assert len(rooms(trial).tags) == 2 + 10
