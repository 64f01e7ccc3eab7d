"""A quoted name that a sender has spelled with capitals denotes the same table or column in every statement."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.backup.restore.selective import RestoreSelection
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.operations.status import resolve_path
from iotdb_cluster.tables.writes.corrections import is_independent
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

# Each name comes in two spellings, of which the second gets a suffix. No two columns have the same values.
LINES = [
    "{0},site=a volt=1 1000000",
    "{0},site=a,Site=b volt=2,Volt=30 2000000",
    "{0},site=b,Site=a volt=3,Volt=20 3000000",
]
STORED_NAMES = {'"MW"': "mw__2", '"Volt"': "volt__2", '"Site"': "site__2", '"mW"': "mw"}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        yield trial


def fill(trial: Trial, database: str) -> SqlSession:
    sql = SqlSession(trial)
    sql(f"CREATE DATABASE {database}")
    sql(f"USE {database}")
    for line in [
        *(line.format("mW").replace("volt=", "volt=10") for line in LINES),
        *(line.format("MW") for line in LINES),
    ]:
        assert send(trial, 1, line, database) == []
    return sql


@pytest.fixture
def sql(trial: Trial) -> Iterator[SqlSession]:
    yield (sql := fill(trial, "plant"))
    sql("DROP DATABASE plant")


def with_stored_names(text: str) -> str:
    for written, stored in STORED_NAMES.items():
        text = text.replace(written, stored)
    return text


def contents(sql: SqlSession) -> object:
    names = [row[0] for row in sql("SHOW TABLES")]
    return [(sql(f"SHOW CREATE TABLE {name}"), sorted(map(str, sql(f"SELECT * FROM {name}")))) for name in names]


def outcome(sql: SqlSession, text: str) -> object:
    try:
        return sql(text)
    except CallerError as error:
        return error.detailed_code


def test_queries_read_what_the_stored_names_do(sql: SqlSession) -> None:
    assert sql('SELECT volt, "Volt" FROM "MW" WHERE "Site" = \'b\'') == [(2.0, 30.0)]
    for text in (
        'SELECT * FROM plant."MW" ORDER BY time',
        'SELECT * FROM "mW" ORDER BY time',
        'SELECT volt FROM "MW" ORDER BY "Volt"',
        'SELECT "Volt" FROM "MW" ORDER BY volt',
        'SELECT "Volt", volt FROM "MW" ORDER BY "Volt" DESC',
        'SELECT "Site", sum("MW"."Volt") FROM "MW" GROUP BY "Site" HAVING max("Volt") > 25',
        'SELECT "Volt", volt FROM (SELECT volt, "Volt" FROM "MW") t ORDER BY t."Volt"',
        'WITH t AS (SELECT * FROM "MW") SELECT sum("Volt") FROM t',
        'SELECT a.volt, b.volt FROM "MW" a JOIN "mW" b USING ("Site") ORDER BY 1',
        'SELECT volt FROM "MW" a WHERE EXISTS (SELECT 1 FROM mw b WHERE b.volt = a."Volt" + 72)',
        'SHOW DEVICES FROM "MW" WHERE "Site" = \'a\'',
        'COUNT DEVICES FROM "MW" WHERE "Site" IS NULL',
        'SHOW CREATE TABLE "MW"',
    ):
        assert sql(text) == sql(with_stored_names(text)) != [], text


def test_other_names_keep_their_meaning(sql: SqlSession) -> None:
    assert sql('SELECT max(Volt), max("VOLT") FROM MW') == sql('SELECT max(volt), max(volt) FROM "Mw"') == [(103, 103)]
    assert sql('SELECT -volt AS "Volt" FROM mw__2 ORDER BY "Volt"') == [(-3.0,), (-2.0,), (-1.0,)]
    assert sql('WITH "MW" AS (SELECT 7 AS volt) SELECT "Volt" FROM "MW"') == [(7,)]
    sql('CREATE TABLE "Other" ("Volt" DOUBLE, "MW" DOUBLE)')
    sql('INSERT INTO "Other" (time, "Volt", "MW") VALUES (1, 5, 6)')
    assert sql('SELECT "Volt", "MW" FROM "OTHER"') == sql("SELECT volt, mw FROM other") == [(5.0, 6.0)]


@pytest.mark.parametrize(
    "text",
    [
        'DELETE FROM "MW"',
        "DELETE FROM `MW` WHERE time > 1",
        'DELETE FROM "MW" WHERE "Site" = \'a\'',
        'DELETE FROM "MW" WHERE "Volt" > 25',
        'DELETE FROM mw WHERE volt - 100 IN (SELECT volt FROM "MW" WHERE "Volt" = 20)',
        'DELETE DEVICES FROM "MW" WHERE "Site" = \'a\'',
        'DELETE DEVICES FROM "MW" WHERE "Site" LIKE \'a%\'',
        'UPDATE "MW" SET "Volt" = "Volt" + volt, volt = 0',
        'INSERT INTO "MW" (time, "Site", "Volt", volt) VALUES (9, \'c\', 8, 7)',
        'INSERT INTO "mW" (time, "Volt") SELECT time + 10, "Volt" FROM "MW"',
        'DROP TABLE "MW"',
        'CREATE TABLE "MW" (x DOUBLE)',
        'ALTER TABLE "MW" DROP COLUMN "Volt"',
        'ALTER TABLE "MW" RENAME COLUMN "Volt" TO u',
        'ALTER TABLE "MW" ADD COLUMN IF NOT EXISTS "Volt" DOUBLE',
        'ALTER TABLE "MW" RENAME TO power',
        'ALTER TABLE "MW" SET PROPERTIES TTL=100y',
        'COMMENT ON COLUMN "MW"."Volt" IS \'c\'',
    ],
)
def test_changes_do_what_the_stored_names_do(trial: Trial, sql: SqlSession, text: str) -> None:
    twin = fill(trial, "twin")
    try:
        assert outcome(sql, text) == outcome(twin, with_stored_names(text.replace("`", '"')))
        assert contents(sql) == contents(twin)
    finally:
        twin("DROP DATABASE twin")


def test_tablets_grants_rules_and_commands_find_the_spelling(trial: Trial, sql: SqlSession) -> None:
    columns = [("Site", ClientType.STRING, TAG), *((name, ClientType.DOUBLE, FIELD) for name in ("Volt", "VOLT"))]
    sql.insert("MW", columns, [(9, "c", 8.0, 7.0)])
    assert sql("SELECT site__2, volt__2, volt FROM mw__2 WHERE time = 9") == [("c", 8.0, 7.0)]

    sql("CREATE USER acme 'secret'")
    sql('GRANT SELECT ON "MW" WHERE "Site" = \'b\' TO USER acme')
    assert SqlSession(trial, user="acme")('SELECT volt FROM "MW"') == [(2.0,)]
    sql("CREATE MQTT RULE power TOPIC 'power' INTO \"MW\"")
    state = trial.state()
    assert [rule.table for rule in state.mqtt_rules.all()] == ["mw__2"]
    for written, stored in ("MW", "mw__2"), ("mW", "mw"), ("Mw", "mw"):
        assert RestoreSelection("Plant", written, "").table_in(state) == stored
        assert resolve_path(state, f"Plant.{written}")[1] == state.tables.get("plant", stored).storage_path


def test_a_qualifier_for_two_spellings_is_refused(sql: SqlSession) -> None:
    with pytest.raises(CallerError, match="could be mw__2 or mw"):
        sql('DELETE FROM "MW" WHERE EXISTS (SELECT 1 FROM mw WHERE mw.volt = "MW".volt)')
    assert sql("SELECT count(*) FROM mw__2") == [(3,)]


@pytest.mark.parametrize("kind", ["VIEW", "MATERIALIZED VIEW"])
def test_a_view_needs_stored_names_and_keeps_their_meaning(trial: Trial, sql: SqlSession, kind: str) -> None:
    create = f"CREATE {kind} {{}} AS SELECT date_bin(1h, time) AS time, {{}} FROM {{}} GROUP BY 1".format
    with pytest.raises(CallerError, match='mw__2 or mw for "MW"'):
        sql(create("v", "sum(volt) AS total", '"MW"'))
    with pytest.raises(CallerError, match='volt__2 or volt for "Volt"'):
        sql(create("v", 'sum("Volt") AS total', "mw"))
    sql(create("v", 'sum(volt__2) AS "Volt"', '"mW"'))

    send(trial, 1, "kw amp=1 1000000")
    sql(create("w", 'sum("Amp") AS total', '"KW"'))
    send(trial, 1, "kw amp=2,Amp=50 2000000\nKW amp=70 2000000")
    for name in ("v", "w") if kind == "MATERIALIZED VIEW" else ():
        sql(f"REFRESH MATERIALIZED VIEW {name}")
    assert sql("SELECT volt, total FROM v, w") == [(50.0, 3.0)]


def test_an_update_that_reads_its_column_by_a_spelling_is_not_repeatable() -> None:
    assert not is_independent('"Volt" + 1', ["volt__2"])
    assert is_independent("volt + 1", ["volt__2"])


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("ALTER TABLE mw__2 ADD COLUMN amps DOUBLE FIELD", "mw__2"),
        ("DROP TABLE mw", "mw__2"),
        ("ALTER TABLE mw__2 RENAME TO mw__3 FORCE", "mw"),
        ("DROP TABLE mw__2", "mw"),
        ("DROP DATABASE plant", "mw"),
    ],
)
def test_a_spelling_lasts_as_long_as_the_name_of_its_table(
    trial: Trial, sql: SqlSession, change: str, expected: str
) -> None:
    sql(change)
    sql("CREATE DATABASE IF NOT EXISTS plant")
    catalog = trial.state().tables
    assert catalog.stored_name("plant", "MW") == expected
    assert TableCatalog.load(**catalog.dump()).stored_name("plant", "MW") == expected
