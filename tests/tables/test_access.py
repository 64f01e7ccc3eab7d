"""Table privileges, views over the tree, and the separation of the two models."""

from collections.abc import Iterator

import numpy as np
import pytest

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, CreationDenied
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.rpc.handler import InsertKind
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

DENIED = 803
NEEDS = {
    "SELECT": ["SELECT * FROM t", "SHOW DEVICES FROM t", "COUNT DEVICES FROM t"],
    "INSERT": ["INSERT INTO t(time, k, v) VALUES (2, 'b', 2)", "UPDATE t SET m = 'x'"],
    "DELETE": ["DELETE FROM t WHERE time = 2 AND k = 'b'", "DELETE DEVICES FROM t"],
    "ALTER": ["ALTER TABLE t ADD COLUMN IF NOT EXISTS w INT32", "COMMENT ON TABLE t IS 'x'"],
    "CREATE": ["CREATE TABLE IF NOT EXISTS t (k TAG)"],
    "DROP": ["DROP TABLE t"],
}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        for text in (
            "CREATE DATABASE plant",
            "CREATE USER anna 'secret'",
            "CREATE ROLE staff",
            "GRANT ROLE staff TO anna",
        ):
            SqlSession(trial)(text)
        yield trial


@pytest.fixture
def root(trial: Trial) -> Iterator[SqlSession]:
    root = SqlSession(trial)
    root("CREATE TABLE t (k TAG, m ATTRIBUTE, v INT32)")
    root("INSERT INTO t(time, k, v) VALUES (1, 'a', 1)")
    yield root
    for text in ("REVOKE ALL FROM USER anna", "REVOKE ALL ON ANY FROM ROLE staff", "DROP DATABASE plant"):
        root(text)
    root("CREATE DATABASE plant")


@pytest.mark.parametrize("scope", ["ANY TO USER anna", "DATABASE plant TO ROLE staff", "plant.t TO USER anna"])
@pytest.mark.parametrize("privilege", NEEDS)
def test_each_statement_needs_its_privilege(trial: Trial, root: SqlSession, privilege: str, scope: str) -> None:
    anna = SqlSession(trial, user="anna")
    root(f"GRANT {', '.join(name for name in NEEDS if name != privilege)} ON {scope}")
    root(f"GRANT {privilege} ON TABLE other TO USER anna")
    assert {anna.code(text) for text in NEEDS[privilege]} == {DENIED}
    root(f"REVOKE ALL ON {scope.replace(' TO ', ' FROM ')}")
    root(f"GRANT {privilege} ON {scope}")
    for text in NEEDS[privilege]:
        anna(text)


@pytest.mark.parametrize(
    "text",
    [
        "UPDATE t SET m = 'x' WHERE k = 'a'",
        "UPDATE t SET m = 'x' WHERE m IS NULL",
        "UPDATE t SET m = k",
        "UPDATE t SET m = CAST(CAST(m AS INT32) AS STRING)",
        "DELETE DEVICES FROM t WHERE k = 'a'",
        "DELETE DEVICES FROM t WHERE 1 / length(m) = 1",
    ],
)
def test_update_or_delete_that_reads_tags_requires_select_privilege(trial: Trial, root: SqlSession, text: str) -> None:
    anna = SqlSession(trial, user="anna")
    root("GRANT INSERT, DELETE ON t TO USER anna")
    with pytest.raises(CallerError, match=r"privilege SELECT ON plant\.t"):
        anna(text)
    assert root("SHOW DEVICES FROM t") == [("a", None)]
    root("GRANT SELECT ON t TO USER anna")
    anna(text)


def test_table_listings_and_grants_respect_privileges_and_grant_option(trial: Trial, root: SqlSession) -> None:
    anna = SqlSession(trial, user="anna")
    root("CREATE TABLE hidden (k TAG)")
    assert [row[0] for row in anna("SHOW DATABASES")] == ["information_schema"]
    assert {anna.code(text) for text in ("USE plant", "DESC t", "DESC missing", "CREATE DATABASE x", "FLUSH")} == {
        DENIED
    }
    root("GRANT SELECT ON t TO USER anna")
    assert anna("SHOW TABLES") == [("t", "INF")]
    assert anna("SELECT DISTINCT table_name FROM information_schema.columns WHERE database = 'plant'") == [("t",)]
    assert anna.code("GRANT SELECT ON t TO ROLE staff") == 817
    root("GRANT SELECT ON t TO USER anna WITH GRANT OPTION")
    anna("GRANT SELECT ON t TO ROLE staff")
    assert anna.code("GRANT SELECT ON ANY TO ROLE staff") == 817
    root("REVOKE GRANT OPTION FOR SELECT ON t FROM USER anna KEEP GRANTS")
    root("GRANT SECURITY TO USER anna")
    assert anna("LIST PRIVILEGES OF USER anna") == [
        ("", "", "MANAGE_USER", False),
        ("", "", "MANAGE_ROLE", False),
        ("", "plant.t", "SELECT", False),
        ("staff", "plant.t", "SELECT", False),
    ]
    assert root.code("GRANT SELECT ON ANY TO USER nobody") == 804


def test_tablet_needs_create_privilege_to_add_table_or_column(trial: Trial, root: SqlSession) -> None:
    anna, columns = SqlSession(trial, user="anna"), [("K", ClientType.STRING, TAG), ("w", ClientType.INT32, FIELD)]
    root("GRANT INSERT ON DATABASE plant TO USER anna")
    for table in ("t", "New"):
        with pytest.raises(CreationDenied):
            anna.insert(table, columns, [(5, "a", 5)])
    root("GRANT CREATE ON DATABASE plant TO USER anna")
    for table in ("t", "New"):
        anna.insert(table, columns, [(5, "a", 5)])
        assert root(f"SELECT k, w FROM {table} WHERE time = 5") == [("a", 5)]


def test_renaming_a_table_gives_no_new_privilege_on_it(trial: Trial, root: SqlSession) -> None:
    anna = SqlSession(trial, user="anna")
    root("GRANT DROP ON t TO USER anna")
    root("GRANT CREATE, SELECT ON mine TO USER anna")
    assert anna.code("ALTER TABLE t RENAME TO mine") == DENIED
    root("GRANT SELECT ON t TO USER anna")
    anna("ALTER TABLE t RENAME TO mine")
    assert anna("SELECT v FROM mine") == [(1,)]


def test_read_only_mode_refuses_changes(root: SqlSession) -> None:
    root("SET SYSTEM TO READONLY")
    try:
        for text in [text for name, statements in NEEDS.items() if name != "SELECT" for text in statements]:
            with pytest.raises(CallerError, match="read-only"):
                root(text)
    finally:
        root("SET SYSTEM TO RUNNING")
    assert root("SELECT v FROM t") == [(1,)]


def test_tree_sessions_cannot_read_or_modify_tables(trial: Trial, root: SqlSession) -> None:
    tree, old = SqlSession(trial, tables=False), SqlSession(trial, tables=False, dialect=V0_12)
    path = trial.state().tables.get("plant", "t").storage_path
    quoted = f"root.`{path[5:]}`"
    for text in (
        "SHOW DATABASES",
        "SHOW TIMESERIES",
        "SHOW DEVICES",
        "SELECT ** FROM root",
        f"SELECT r FROM {quoted}.va",
    ):
        assert tree(text) == [], text
    assert (tree("COUNT TIMESERIES"), old("SHOW STORAGE GROUP"), old("SELECT * FROM root")) == ([(0,)], [], [])
    assert {tree.code(text) for text in ("DROP DATABASE root.**", "DELETE TIMESERIES root.**")} == {508}
    tablet = Tablet(
        f"{path}.va", shape_of(("r",), (DataType.BOOLEAN,)), np.array([9]), [Column.of(DataType.BOOLEAN, [True])]
    )
    with pytest.raises(CallerError, match="not a legal path"):
        trial.run(old.service.handler.insert(old.session, [tablet], InsertKind.TABLET))
    tree("DELETE FROM root.**")
    old("SET TTL TO root 1")
    tree("SET TTL TO root.** 1")
    root("FLUSH")
    trial.simulation.run_until(12_000)  # two rounds of expiry
    root("INSERT INTO t(time, k, v) VALUES (2, 'a', 2)")
    tree("UNSET TTL TO root.**")
    assert root("SELECT time, v FROM t ORDER BY time") == [(1, 1), (2, 2)]
    tree("GRANT ALL ON root.** TO USER anna")
    assert SqlSession(trial, user="anna").code("SELECT * FROM t") == DENIED
    tree("REVOKE ALL ON root.** FROM USER anna")


def test_a_view_shows_only_readable_series(trial: Trial, root: SqlSession) -> None:
    tree, anna = SqlSession(trial, tables=False), SqlSession(trial, user="anna")
    tree("INSERT INTO root.p.north.u1(time, Temp, flow) VALUES (1, 1.5, null), (2, null, 7.0), (3, 2.5, 8.0)")
    tree("INSERT INTO root.p.south.`u.2`(time, Temp, flow) VALUES (1, 9.5, 'text')")
    tree("INSERT INTO root.p.west(time, Temp) VALUES (4, 4.5)")
    tree("INSERT INTO root.p.west.u3.deep(time, Temp) VALUES (5, 5.5)")
    assert root.code("CREATE VIEW v (site TAG, unit TAG) AS root.p.**") == 507
    root("CREATE VIEW v (site TAG, unit TAG, temp FIELD, f DOUBLE FIELD FROM flow) AS root.p.**")
    assert root.code("SELECT * FROM v") == 507
    tree("DELETE TIMESERIES root.p.south.`u.2`.flow")
    north = [(1, "north", "u1", 1.5, None), (2, "north", "u1", None, 7.0), (3, "north", "u1", 2.5, 8.0)]
    others = [(1, "south", "u.2", 9.5, None), (4, "west", None, 4.5, None)]
    assert root("SELECT * FROM v ORDER BY site, time") == north + others
    assert root("SELECT count(*), count(temp), sum(f) FROM v") == [(5, 4, 15.0)]
    assert root("SELECT site, last(temp) FROM v GROUP BY site ORDER BY 1") == [
        ("north", 2.5),
        ("south", 9.5),
        ("west", 4.5),
    ]
    assert root("SELECT temp FROM v WHERE site = 'south' AND unit = 'u.2'") == [(9.5,)]
    assert {root.code(text) for text in ("INSERT INTO v(time) VALUES (1)", "DELETE FROM v", "DROP VIEW t")} == {701}

    root("GRANT SELECT, CREATE ON DATABASE plant TO USER anna")
    assert (anna("SELECT * FROM v"), anna("SHOW DEVICES FROM v")) == ([], [])
    tree("GRANT READ_DATA ON root.p.north.u1.Temp TO USER anna")
    assert anna("SELECT * FROM v ORDER BY time") == [(1, "north", "u1", 1.5, None), (3, "north", "u1", 2.5, None)]
    assert anna("SELECT count(*), max(temp), last(f) FROM v") == [(2, 2.5, None)]
    anna("CREATE VIEW mine (site TAG, unit TAG) AS root.p.**")
    assert [row[0] for row in anna("DESC mine")] == ["time", "site", "unit", "temp"]

    ((_, definition),) = root("SHOW CREATE VIEW v")
    root(definition.replace("CREATE", "CREATE OR REPLACE").replace(" WITH", " RESTRICT WITH"))
    root("ALTER VIEW v RENAME COLUMN f TO g")
    assert root("SELECT * FROM v ORDER BY site, time") == north + others[:1]
    tree("DROP DATABASE root.p")
    assert root("SELECT g FROM v") == []


def test_a_request_in_progress_does_not_get_the_grants_of_a_recreated_user() -> None:
    with Trial(1, nodes=1, replication=1) as cluster:
        root, anna = SqlSession(cluster), SqlSession(cluster, user="anna")
        root("CREATE USER anna 'secret'")
        anna.session.credential = cluster.run(anna.service.handler.login("anna", "secret", "client:1", "Session API"))
        access = TableAccess(cluster.nodes[1].context, anna.session)
        for statement in ("DROP USER anna", "CREATE USER anna 'other'", "GRANT INSERT ON ANY TO USER anna"):
            root(statement)
        assert not access.permits(TablePrivilege.INSERT, ObjectName("plant", "m"))
