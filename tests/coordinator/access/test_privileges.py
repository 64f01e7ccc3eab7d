"""Every RPC and statement against every privilege: an unauthorized call fails with 602 and changes nothing.

Users are created and changed through node 1, and their calls go through the other nodes.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from iotdb_cluster.auth.privileges import (
    ALTERNATIVES,
    OPEN_OPERATIONS,
    OPERATION_PRIVILEGES,
    PATH_PRIVILEGES,
    Privilege,
)
from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ServerConnection, first_failure
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT
from iotdb_cluster.query.planner.checks import operation_of
from iotdb_cluster.rpc.clients.methods import IGNORED, METHODS, NOT_SUPPORTED
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.ingest.decoder import HOT_CALLS
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import Statement
from tests.coordinator.access import required_privileges
from tests.support.processes import Processes

PRIVILEGES = list(Privilege)
NO_PERMISSION = {803: 602, 817: 602}  # maps 1.0+ status codes to the 0.12 code
SETUP = [
    "SET STORAGE GROUP TO root.auth",
    "CREATE TIMESERIES root.auth.d.s WITH DATATYPE=FLOAT",
    "CREATE TIMESERIES root.auth.d.gone WITH DATATYPE=FLOAT",
    "INSERT INTO root.auth.d(timestamp, s) VALUES (1, 1.5)",
    "CREATE USER victim 'password'",
    "CREATE USER victim2 'password'",
    "CREATE ROLE victim",
    "CREATE ROLE victim2",
    "CREATE USER reader 'password'",
    "CREATE ROLE reading",
    "GRANT ROLE reading PRIVILEGES 'READ_TIMESERIES' ON root.auth",
    "GRANT reading TO reader",
    "GRANT USER reader PRIVILEGES 'READ_TIMESERIES' ON root.auth",
]
STATE_QUERIES = [
    "SHOW STORAGE GROUP",
    "SHOW TIMESERIES",
    "SHOW ALL TTL",
    "SELECT * FROM root",
    "LIST USER",
    "LIST ROLE",
    "LIST ALL ROLE OF USER victim",
    "LIST USER PRIVILEGES victim",
    "LIST ROLE PRIVILEGES victim",
]


class Sessions(ServerConnection):
    """A connection with two sessions of one user: `session` in the 0.12 dialect and `later` in the 1.0 dialect."""

    later: int

    def open(self, user: str, password: str, zone: str) -> None:
        super().open(user, password, zone)
        request = client().TSOpenSessionReq(2, zone, user, password, {"version": "V_1_0"})
        self.later = self.call("openSession", request).sessionId


def connect(port: int, user: str = "root", password: str = "root") -> Sessions:
    connection = Sessions("127.0.0.1", port)
    connection.open(user, password, "UTC")
    return connection


def cells(results: RemoteResultSet) -> list[Any]:
    return [[column.cells.tolist() for column in page.columns] for page in results.pages()]


def code_of(connection: Sessions, row: Any) -> int:
    """Run a row's call or statement and return its 0.12 status code, or 0 for an empty result."""
    if row.call is None:
        older = connection.session
        connection.session = connection.later if row.later else older
        try:
            results = connection.execute(row.text)
            return 200 if isinstance(results, str) or cells(results) else 0
        except RequestRefused as refused:
            return NO_PERMISSION.get(refused.code, refused.code) if row.later else refused.code
        finally:
            connection.session = older
    response = row.call(connection)
    bad = (
        first_failure(getattr(response, "status", response))
        if hasattr(response, "status") or hasattr(response, "code")
        else None
    )
    if bad is not None:
        return NO_PERMISSION.get(bad.code, int(bad.code))
    rows = response.queryResult or (response.queryDataSet and response.queryDataSet.time) if row.empty else True
    return 200 if rows else 0


class Users:
    """Creates users and connects them in turn to nodes other than the one that created them."""

    def __init__(self, root: ServerConnection, ports: list[int], ends: ExitStack) -> None:
        self.root = root
        self._ports = ports
        self.several = len(ports) > 1
        self._cleanup = ends
        self._count = 0

    def make(self, name: str, *privileges: str, on: str = "root") -> Sessions:
        self.root.execute(f"CREATE USER {name} 'password'")
        if privileges:
            quoted = ", ".join(f"'{privilege}'" for privilege in privileges)
            self.root.execute(f"GRANT USER {name} PRIVILEGES {quoted} ON {on}")
        self._count += 1
        connection = connect(self._ports[self._count % len(self._ports)], name, "password")
        self._cleanup.callback(connection.close)
        return connection


@pytest.fixture(scope="module", params=[{"nodes": 3}, {"nodes": 1}], ids=["3-nodes", "1-node"])
def users(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Users]:
    cluster = Processes(tmp_path_factory.mktemp("privileges"), **request.param)
    with cluster, ExitStack() as ends:
        root = connect(cluster.ports[0])
        ends.callback(root.close)
        for text in SETUP:
            root.execute(text)
        yield Users(root, cluster.ports[1:] or cluster.ports, ends)
    assert cluster.complaints() == []


def visible_state(root: ServerConnection) -> list[Any]:
    results = [cells(root.execute(text)) for text in STATE_QUERIES]  # type: ignore[arg-type]
    return [*results, root.call("getProperties").isReadOnly]


def permits(privilege: Privilege, row: Any) -> bool:
    """Return whether this privilege, granted on `root`, permits the row's operation."""
    if row.needs[0] in ("everybody", "administrator"):
        return row.needs[0] == "everybody"
    return privilege is Privilege.ALL or privilege.name in row.needs


# --- the table is whole -----------------------------------------------------------------------------------------------


def statement_classes() -> set[str]:
    classes: dict[str, type] = {}
    waiting = [Statement]
    while waiting:
        for subclass in waiting.pop().__subclasses__():
            classes[subclass.__name__] = subclass
            waiting.append(subclass)
    classes = {name: subclass for name, subclass in classes.items() if name != "InsertRows"}
    return {name for name, subclass in classes.items() if not name.startswith("_") and not subclass.__subclasses__()}


def test_privilege_table_lists_every_statement_and_rpc() -> None:
    assert {row.kind for row in required_privileges.STATEMENTS} == statement_classes()
    assert {row.kind for row in required_privileges.RPCS} == (set(METHODS) | set(HOT_CALLS) | set(IGNORED)) - set(
        NOT_SUPPORTED
    )


def test_expected_privileges_match_the_server_privilege_table() -> None:
    operations: set[str] = set()
    for row in required_privileges.STATEMENTS:
        statement = parse(row.text, ParseContext(), CURRENT_DIALECT if row.later else DEFAULT_DIALECT)
        assert type(statement).__name__ == row.kind
        operation = "SHOW_NODES" if getattr(statement, "needs_maintain", False) else statement.operation
        operation = operation_of(statement) if isinstance(statement, Query) else operation
        operations.add(operation)
        if row.needs == ("everybody",):
            assert operation in OPEN_OPERATIONS, row.name
        elif row.needs == ("administrator",):
            assert operation not in {*OPERATION_PRIVILEGES, *OPEN_OPERATIONS}, row.name
            operations.remove(operation)
        else:
            privilege = OPERATION_PRIVILEGES[operation]
            wanted = {privilege.name, ALTERNATIVES.get(privilege, privilege).name}
            assert set(row.needs) == wanted, row.name
    unused = {"UPDATE", "DESCRIBE", "DROP_INDEX", "QUERY_INDEX", "GROUP_BY_FILL"}  # rows of their kind are there
    assert set(OPERATION_PRIVILEGES) | OPEN_OPERATIONS == operations | unused


# --- denied -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_user_without_the_required_privilege_is_denied_and_changes_nothing(users: Users) -> None:
    table = [*required_privileges.STATEMENTS, *required_privileges.RPCS]
    before = visible_state(users.root)
    tried = PRIVILEGES if users.several else PRIVILEGES[::5]  # the next test covers all privileges together
    for privilege in tried:
        name = f"has_{privilege.name.lower()}"
        user = users.make(name, privilege.name)
        for row in table:
            if permits(privilege, row):
                continue
            code = code_of(user, row)
            assert code == (0 if row.empty else 602), f"{row.name} by a user who has {privilege.name}: {code}"
    after = visible_state(users.root)
    created = [f"has_{privilege.name.lower()}".encode() for privilege in tried]
    names = STATE_QUERIES.index("LIST USER")
    assert sorted(before[names][0][0] + created) == after[names][0][0]
    before[names] = after[names]
    assert after == before


@pytest.mark.slow
def test_user_with_all_privileges_except_the_required_one_is_denied(users: Users) -> None:
    before = visible_state(users.root)
    needs = sorted({row.needs for row in required_privileges.STATEMENTS if row.needs[0] != "everybody"})
    for number, need in enumerate(needs):
        others = [
            privilege.name for privilege in PRIVILEGES if privilege.name not in need and privilege is not Privilege.ALL
        ]
        user = users.make(f"lacks_{number}", *others)
        for row in [*required_privileges.STATEMENTS, *required_privileges.RPCS]:
            if row.needs == need:
                assert code_of(user, row) == (0 if row.empty else 602), f"{row.name} without {need}"
        users.root.execute(f"DROP USER lacks_{number}")
    assert visible_state(users.root) == before


@pytest.mark.slow
def test_privilege_on_another_path_does_not_grant_access(users: Users) -> None:
    before = visible_state(users.root)
    named = {privilege.name for privilege in PATH_PRIVILEGES}
    user = users.make("elsewhere", *sorted(named), on="root.authority")
    for row in [*required_privileges.STATEMENTS, *required_privileges.RPCS]:
        if named & set(row.needs):
            assert code_of(user, row) == (0 if row.empty else 602), row.name
    users.root.execute("DROP USER elsewhere")
    assert visible_state(users.root) == before


@pytest.mark.slow
def test_session_of_a_dropped_user_is_no_longer_logged_in(users: Users) -> None:
    user = users.make("dropped", "ALL")
    assert code_of(user, next(row for row in required_privileges.STATEMENTS if row.name == "Query")) == 200
    users.root.execute("DROP USER dropped")
    for row in [*required_privileges.STATEMENTS, *required_privileges.RPCS]:
        if row.needs != ("everybody",):
            assert code_of(user, row) in (601, 802), row.name  # NOT_LOGIN in either dialect


# --- allowed ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_required_privilege_grants_access_until_it_is_revoked(users: Users) -> None:
    """A user can run an operation while holding its required privilege, but not after revocation.

    The privilege is granted through a role, and applies on all nodes as soon as node 1 responds.
    """
    needs = sorted(
        {name for row in required_privileges.STATEMENTS for name in row.needs} - {"everybody", "administrator"}
    )
    for number, need in enumerate(needs):
        user = users.make(f"allowed_{number}")
        users.root.execute(f"CREATE ROLE holds_{number}")
        users.root.execute(f"GRANT ROLE holds_{number} PRIVILEGES '{need}' ON root")
        users.root.execute(f"GRANT holds_{number} TO allowed_{number}")
        for row in [*required_privileges.STATEMENTS, *required_privileges.RPCS]:
            if need in row.needs:
                assert code_of(user, row) != (0 if row.empty else 602), f"{row.name} with {need}"
        users.root.execute(f"REVOKE holds_{number} FROM allowed_{number}")
        for row in required_privileges.STATEMENTS:
            if need in row.needs:
                assert code_of(user, row) == (0 if row.empty else 602), f"{row.name} after {need} was revoked"
    own = users.make("own_password")
    own.execute("ALTER USER own_password SET PASSWORD 'changed'")
    for row in required_privileges.STATEMENTS:
        if row.needs == ("everybody",):
            assert code_of(own, row) != 602, row.name
