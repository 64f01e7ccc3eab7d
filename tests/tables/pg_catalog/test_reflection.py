"""Real clients reflect the sample database. The reference is a real PostgreSQL with the same tables."""

import asyncio
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import adbc_driver_postgresql.dbapi as adbc
import asyncpg
import pandas as pd
import psycopg
import pytest
import sqlalchemy

from bench.harness.postgres import real_postgres
from iotdb_cluster.tables.pg_catalog.relations import SYSTEM_RELATIONS
from tests.support.sample_plant import HOURLY_QUERY, POSTGRES_STATEMENTS, TABLE_STATEMENTS

pytestmark = pytest.mark.slow

QUERIES = Path(__file__).with_name("compared_queries.sql").read_text().split(";\n")[:-1]
PSQL_COMMANDS = (
    *(
        "l plant",
        "dt",
        "dv",
        "dm",
        "d",
        "dt public.m*",
        "dn",
        "du root",
        "di",
        "ds",
        "df",
        "dT",
        "dp",
        "dconfig datestyle",
    ),
    *("dd", "dD+", "dL+ missing", "dF missing", "dl", "det", "dAo missing"),
    *("d+ meters", 'd "alarm log"', "d pumps", "d hourly"),
)


@pytest.fixture(scope="module")
def urls(postgres):
    """The URLs of the sample database on this server and on PostgreSQL."""
    postgres.execute(*TABLE_STATEMENTS)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, real_postgres(Path(directory), fsync="off") as server:
        with psycopg.connect(server.url(), autocommit=True) as connection:
            connection.execute("CREATE DATABASE plant")
        reference = server.url("plant")
        with psycopg.connect(reference) as connection:
            connection.execute(";".join(POSTGRES_STATEMENTS))
        yield postgres.url(), reference


@pytest.fixture(scope="module")
def connections(urls):
    options = {"autocommit": True, "options": "-c TimeZone=Europe/Berlin"}
    with psycopg.connect(urls[0], **options) as ours, psycopg.connect(urls[1], **options) as reference:
        yield ours, reference


@pytest.fixture(params=["installed", "18"])
def psql(request):
    """A function that runs backslash commands with one version of psql."""
    program = shutil.which("psql") if request.param == "installed" else os.environ.get("PSQL_18")
    if program is None:
        pytest.skip("install psql, and set PSQL_18 to the path of psql 18")

    def run(url, *commands):
        arguments = [program, "-XA", "-d", url, *(f"-c\\{command}" for command in commands)]
        process = subprocess.run(
            arguments, env={"LC_ALL": "C.UTF-8"}, capture_output=True, text=True, timeout=200, check=False
        )
        assert (process.returncode, "ERROR" in process.stderr) == (0, False), process.stderr
        return process.stdout

    return run


def outcome(connection, sql):
    """Return the columns and rows of a query, or the SQLSTATE of its error."""
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return [(column.name, column.type_code) for column in cursor.description], list(map(repr, cursor))


def first_column(connection, sql):
    return [row[0] for row in connection.execute(sql)]


@pytest.mark.parametrize("sql", QUERIES, ids=range(len(QUERIES)))
def test_arrays_and_system_functions_agree_with_postgres(connections, sql):
    ours, reference = (outcome(connection, sql) for connection in connections)
    assert ours == reference


def test_the_statements_of_pgadmin_give_the_same_columns_and_objects(connections):
    for sql in Path(__file__).with_name("pgadmin_statements.sql").read_text().splitlines()[2:]:
        ours, reference = (connection.execute(sql) for connection in connections)
        names = [column.name for column in reference.description or ()]
        assert [column.name for column in ours.description or ()] == names, sql
        if names and not re.search("pga4dash|spcname", sql):  # sessions, settings and databases differ
            assert ours.rowcount == reference.rowcount, sql
            if "name" in names:
                index = names.index("name")
                assert [row[index] for row in ours] == [row[index] for row in reference], sql


def test_the_introspection_of_datagrip_sees_every_object_as_changed(connections):
    ours, reference = connections
    (started,) = first_column(ours, "SELECT extract(epoch FROM pg_postmaster_start_time() AT TIME ZONE 'UTC')")
    (seen,) = first_column(ours, "SELECT (txid_current() % 4294967296)::varchar::bigint")
    assert time.time() - 86_400 < started < time.time()
    assert first_column(ours, "SELECT transactionid FROM pg_locks L ORDER BY pg_catalog.age(L.transactionid)") == []
    changed = f"SELECT nspname, xmin FROM pg_namespace N WHERE age(N.xmin) <= age('{seen}'::varchar::xid) ORDER BY 1"
    assert first_column(ours, changed) == ["information_schema", "pg_catalog", "public"]
    abbreviations = "SELECT * FROM pg_timezone_abbrevs"
    assert set() < set(ours.execute(abbreviations)) < set(reference.execute(abbreviations))


def test_a_join_without_order_by_lists_columns_in_their_order(connections):
    sql = """SELECT a.attname FROM pg_attribute a, pg_class c, pg_tables t, pg_namespace n WHERE a.attrelid = c.oid
        AND relname = tablename AND relnamespace = n.oid AND attnum > 0 AND schemaname = nspname
        AND relname = 'meters'"""
    assert first_column(connections[0], sql) == first_column(connections[1], f"{sql} ORDER BY attnum")


def test_system_relations_have_the_columns_of_postgres(connections):
    for schema, name in SYSTEM_RELATIONS:
        ours, reference = (each.execute(f"SELECT * FROM {schema}.{name} LIMIT 1").description for each in connections)
        assert [column.name for column in ours] == [column.name for column in reference]


def test_psql_prints_the_same_as_with_postgres(urls, psql):
    ours, reference = (psql(url, *PSQL_COMMANDS) for url in urls)
    assert "power|double precision||||plain|||kW" in ours
    assert ours == reference


def test_psql_shows_comments_and_view_definitions(urls, psql):
    output = psql(urls[0], "d+", "l+", "dn+", "du+", "dx", "d+ pumps", "sv pumps", "pset format aligned", "d+ hourly")
    assert "public|meters|table|root|permanent|heap||Power meters" in output
    assert "AS root.pumps.**" in output
    assert HOURLY_QUERY in output


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_sqlalchemy_reflects_tables_and_views(urls, driver):
    def reflect(url):
        engine = sqlalchemy.create_engine(url.replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool)
        with engine.connect() as connection:
            metadata, inspector = sqlalchemy.MetaData(), sqlalchemy.inspect(connection)
            metadata.reflect(connection, views=True)
            tables = {name: (repr(table), table.comment, table.indexes) for name, table in metadata.tables.items()}
            return tables, inspector.get_schema_names(), inspector.get_view_names(), inspector.has_table("missing")

    ours, reference = map(reflect, urls)
    assert sorted(ours[0]) == ["alarm log", "hourly", "meters", "pumps"]
    assert ours == reference


def test_pandas_reads_a_table_by_name(urls):
    frames = [pd.read_sql_table("meters", url).sort_values("power", ignore_index=True) for url in urls]
    assert frames[0].shape == (4, 12)
    pd.testing.assert_frame_equal(*frames)


def test_adbc_lists_objects(urls):
    def reflect(url):
        with adbc.connect(url) as connection:
            (catalog,) = connection.adbc_get_objects(catalog_filter="plant").read_all().to_pylist()
            (schema,) = catalog["catalog_db_schemas"]
            tables = {table["table_name"]: table for table in schema["db_schema_tables"]}
            return tables, connection.adbc_get_table_schema("meters")

    ours, reference = map(reflect, urls)
    assert len(ours[0]["meters"]["table_columns"]) == 12
    assert ours == reference


def test_asyncpg_looks_up_array_types_and_reads_the_catalog(urls):
    async def read():
        connection = await asyncpg.connect(urls[0])
        try:
            sql = "SELECT array_agg(power ORDER BY power) FROM meters WHERE phase = ANY($1) AND site = ANY($2)"
            assert await connection.fetchval(sql, [1, 3], ["north"]) == [1.5, 4.5]
            sql = """SELECT attname FROM pg_attribute
                WHERE attrelid = $1::regclass AND has_table_privilege($2, $3) AND attnum = $4"""
            assert await connection.fetchval(sql, "meters", "meters", "SELECT", 2) == "site"
        finally:
            await connection.close()

    asyncio.run(read())


def test_search_path_selects_system_schemas(postgres):
    with postgres.connect() as connection:
        sql = "SELECT count(*), current_schema FROM schemata"
        assert outcome(connection, sql) == "42P01"
        connection.execute("SET search_path = missing, information_schema")
        assert connection.execute(sql).fetchall() == [(3, "information_schema")]


def test_catalog_shows_only_what_the_user_has_privileges_on(postgres, connections):
    postgres.execute(
        "CREATE DATABASE payroll",
        *(f"CREATE USER {user} 'Long-password-1'" for user in ("reader", "stranger")),
        *(f"CREATE ROLE {role}" for role in ("operators", "auditors")),
        "GRANT ROLE operators TO reader",
        'GRANT INSERT ON TABLE "alarm log" TO ROLE operators',
    )
    (oid,) = first_column(connections[0], "SELECT 'meters'::regclass::oid")
    expected = {
        "SELECT datname FROM pg_database": ["plant"],
        "SELECT rolname FROM pg_roles ORDER BY 1": ["operators", "reader", "root"],
        "SELECT relname FROM pg_class WHERE oid >= 16384": ["alarm log"],
        "SELECT DISTINCT table_name FROM information_schema.columns WHERE table_schema = 'public'": ["alarm log"],
        "SELECT privilege_type FROM information_schema.table_privileges": ["INSERT", "UPDATE"],
        "SELECT description FROM pg_description": ["Alarm log"],
        "SELECT definition FROM pg_matviews": [],
        f"SELECT attname FROM pg_attribute WHERE attrelid = {oid}": [],
        f"SELECT concat(n::regclass, obj_description(n), col_description(n, 5)) FROM unnest(ARRAY[{oid}]) n": [
            str(oid)
        ],
        "SELECT to_regclass('meters')": [None],
        """SELECT has_table_privilege('"alarm log"', unnest(ARRAY['select', 'insert']))""": [False, True],
    }
    with psycopg.connect(postgres.url(user="reader", password="Long-password-1"), autocommit=True) as reader:
        for sql, values in expected.items():
            assert first_column(connections[0], sql) != values  # a plan of root must not be reused
            assert first_column(reader, sql) == values
        assert outcome(reader, "SELECT 'meters'::regclass") == "42P01"
        assert outcome(reader, "SELECT has_database_privilege('stranger', 'plant', 'connect')") == "42704"
        postgres.execute("GRANT SELECT ON TABLE meters TO USER reader")
        assert first_column(reader, "SELECT to_regclass('meters')") == ["meters"]


def test_oid_survives_a_rename_and_is_not_reused(postgres):
    postgres.execute("CREATE DATABASE lab", "CREATE TABLE lab.a (x INT32)", "CREATE TABLE lab.b (x INT32)")
    with psycopg.connect(postgres.url("lab"), autocommit=True) as connection:
        sql = "SELECT relname, oid FROM pg_class WHERE relnamespace = 'public'::regnamespace"
        before = dict(connection.execute(sql).fetchall())
        postgres.execute("USE lab", "DROP TABLE a", "ALTER TABLE b RENAME TO c", "CREATE TABLE a (x INT32)")
        after = dict(connection.execute(sql).fetchall())
    assert after["c"] == before["b"]
    assert after["a"] not in before.values()


@pytest.mark.parametrize("expression", ["a", "a::text", "n < ANY(a)", "array_to_string(a, '')", "a[n:]", "a || n"])
def test_repeating_a_large_array_exceeds_the_memory_budget(connections, expression):
    arrays = "(SELECT array_agg(n) AS a FROM generate_series(1, 50000) n) large"
    with pytest.raises(psycopg.Error, match="memory"):
        connections[0].execute(f"SELECT {expression} FROM generate_series(1, 3000) n, {arrays}")
