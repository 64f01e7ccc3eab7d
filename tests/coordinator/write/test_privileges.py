"""Privileges depend on the user's grants, not on the dialect or the kind of call."""

from __future__ import annotations

import base64
import http.client
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.dialects import V0_12, V1_0, Dialect
from iotdb_cluster.rpc.codec.idl import client
from tests.support.write_interfaces import ROOT, Target, connect, rows_of, unique, until

pytestmark = pytest.mark.slow

DENIED = (602, 803)


@pytest.fixture
def login(target: Target) -> Iterator[Callable[..., ServerConnection]]:
    """A function that creates a user with the given grants and logs in."""
    with ExitStack() as stack:
        yield lambda dialect, *grants: stack.enter_context(closing(connect(target.port, target.user(*grants), dialect)))


def code_of(connection: ServerConnection, statement: str) -> int:
    try:
        result = connection.execute(statement)
    except RequestRefused as refused:
        return refused.code
    if not isinstance(result, str):
        result.close()
    return 200


def filled(target: Target) -> str:
    path = f"root.{unique('p')}"
    target.run(*(f"INSERT INTO {path}.{device}(time, v, w) VALUES (1, 1.5, 2.5)" for device in ("open", "secret")))
    return path


def count(target: Target, path: str) -> int:
    return sum(sum(row) for row in rows_of(target.admin, f"SELECT count(*) FROM {path}.**"))


@pytest.mark.parametrize("statement", ["DELETE TIMESERIES {}", "DELETE FROM {}", "SET TTL TO {} 1"])
def test_a_grant_on_a_path_does_not_cover_what_is_below_it(
    target: Target, login: Callable[..., ServerConnection], statement: str
) -> None:
    path = filled(target)
    assert code_of(login(V0_12, f"WRITE ON {path}"), statement.format(path)) in DENIED
    assert count(target, path) == 4


def test_set_ttl_requires_write_privilege_on_the_affected_series(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    path = filled(target)
    user = login(V1_0, f"WRITE ON {path}, {path}.open")
    assert [code_of(user, f"SET TTL TO {where} 1") for where in (path, f"{path}.open")] == [803, 803]
    assert count(target, path) == 4
    assert code_of(login(V1_0, f"WRITE ON {path}, {path}.**"), f"SET TTL TO {path} 1") == 200


def test_the_0_12_dialect_can_delete_what_the_grant_covers(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    path = filled(target)
    assert code_of(login(V0_12, f"WRITE ON {path}.open.v"), f"DELETE FROM {path}.open.v") == 200
    assert count(target, path) == 3
    assert code_of(login(V0_12, f"WRITE ON {path}.secret.**"), f"DELETE TIMESERIES {path}.secret") == 200
    assert count(target, path) == 1


def test_a_wildcard_grant_of_0_12_does_not_cover_other_levels(target: Target) -> None:
    path, user = filled(target), target.user()
    with closing(connect(target.port, dialect=V0_12)) as old:
        old.execute(f"GRANT USER {user} PRIVILEGES 'DELETE_TIMESERIES' ON root.*.v")
    with closing(connect(target.port, user)) as session:
        assert code_of(session, "DELETE FROM root.**.v") == 803
    assert count(target, path) == 4


@pytest.mark.parametrize("dialect", [V0_12, V1_0])
def test_creating_a_series_does_not_create_a_database_without_the_privilege(
    target: Target, login: Callable[..., ServerConnection], dialect: Dialect
) -> None:
    path, user = f"root.{unique('new')}", login(dialect, "WRITE_SCHEMA ON root.**")
    assert code_of(user, f"CREATE TIMESERIES {path}.d.v WITH DATATYPE=DOUBLE") in DENIED
    assert (
        user.call("createTimeseries", client().TSCreateTimeseriesReq(user.session, f"{path}.d.v", 4, 8, 1)).code
        in DENIED
    )
    assert rows_of(target.admin, f"SHOW DATABASES {path}") == []


@pytest.mark.parametrize("dialect", [V0_12, V1_0])
def test_only_root_sets_the_password_of_root(
    target: Target, login: Callable[..., ServerConnection], dialect: Dialect
) -> None:
    helpdesk = login(dialect, "MANAGE_USER ON root.**")
    assert code_of(helpdesk, "ALTER USER root SET PASSWORD 'other-1'") in DENIED
    assert code_of(helpdesk, f"ALTER USER {target.user()} SET PASSWORD 'other-1'") == 200
    connect(target.port).close()
    assert rows_of(helpdesk, "LIST USER") == rows_of(target.admin, "LIST USER")


@pytest.mark.parametrize("statement", ["FLUSH", "CLEAR CACHE", "SHOW QUERIES", "SHOW CLUSTER", "SHOW DATA REGIONS"])
def test_maintain_privilege_allows_cluster_operations(login: Callable[..., ServerConnection], statement: str) -> None:
    assert code_of(login(V1_0, "WRITE ON root.**"), statement) == 803
    assert code_of(login(V1_0, "MAINTAIN ON root.**"), statement) == 200


def test_listing_templates_requires_the_extend_template_privilege(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    name = unique("template")
    target.run(f"CREATE DEVICE TEMPLATE {name} (v DOUBLE)")
    statements = ["SHOW DEVICE TEMPLATES", f"SHOW PATHS SET DEVICE TEMPLATE {name}"]
    statements += [f"SHOW NODES IN DEVICE TEMPLATE {name}", f"ALTER DEVICE TEMPLATE {name} ADD (w DOUBLE)"]
    writer, extender = login(V1_0, "WRITE ON root.**"), login(V1_0, "EXTEND_TEMPLATE ON root.**")
    assert [code_of(writer, statement) for statement in statements] == [803] * 4
    assert [code_of(extender, statement) for statement in statements] == [200] * 4
    assert code_of(writer, "SHOW DATANODES") == 200  # Java clients find the other nodes with it


def test_running_queries_of_others_are_hidden_from_0_12_clients(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    device = f"{filled(target)}.open"
    target.run(f"INSERT INTO {device}(time, v) VALUES (2, 1), (3, 1), (4, 1)")
    with closing(connect(target.port)) as reader:
        reader.fetch_rows = 1
        reader.execute(f"SELECT v FROM {device} WHERE v != 4711")
        assert "4711" in str(rows_of(login(V0_12, "MAINTAIN ON root.**"), "SHOW QUERY PROCESSLIST"))
        assert rows_of(login(V0_12), "SHOW QUERY PROCESSLIST") == []


def test_0_12_listings_leave_out_what_the_user_may_not_read(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    path, hidden = filled(target), filled(target)
    target.run(f"ALTER TIMESERIES {path}.secret.v ADD TAGS recipe=x")
    user = login(V0_12, f"READ_SCHEMA ON {path}.open.**")

    def first_column(statement: str) -> list[Any]:
        return [row[0].decode() if isinstance(row[0], bytes) else row[0] for row in rows_of(user, statement)]

    visible = [f"{path}.open.v", f"{path}.open.w"]
    assert first_column("SHOW TIMESERIES") == sorted(first_column("SHOW LATEST TIMESERIES")) == visible
    assert first_column("SHOW TIMESERIES root LIMIT 1 OFFSET 1") == visible[1:]
    assert first_column("SHOW DEVICES") == first_column(f"SHOW CHILD PATHS {path}") == [f"{path}.open"]
    assert first_column("SHOW STORAGE GROUP") == first_column("SHOW ALL TTL") == [path]
    assert first_column(f"SHOW CHILD NODES {hidden}") == []
    assert [first_column(f"COUNT {what}") for what in ("TIMESERIES root", "DEVICES", "NODES root LEVEL=2")] == [
        [2],
        [1],
        [1],
    ]
    assert rows_of(user, "COUNT TIMESERIES root GROUP BY LEVEL=2") == [(f"{path}.open".encode(), 2)]
    assert code_of(user, "SHOW TIMESERIES root WHERE recipe=x") == 303
    request = client().TSFetchMetadataReq
    assert user.call("fetchMetadata", request(user.session, "ALL_COLUMNS", "root")).columnsList == visible
    assert "secret" not in user.call("fetchMetadata", request(user.session, "METADATA_IN_JSON")).metadataInJson


def test_create_continuous_query_error_does_not_reveal_unreadable_series(
    target: Target, login: Callable[..., ServerConnection]
) -> None:
    path, name = filled(target), unique("cq")
    target.run(f"CREATE TIMESERIES {path}.secret.recipe TEXT")
    planner = login(V1_0, "USE_CQ ON root.**", f"READ ON {path}.open.**")
    select = f"SELECT recipe, v INTO {path}.open(v, w) FROM {path}.*"
    with pytest.raises(RequestRefused, match="number of source columns") as refusal:
        planner.execute(f"CREATE CQ {name} RESAMPLE EVERY 1h BEGIN {select} END")
    assert "secret" not in refusal.value.message


def test_a_continuous_query_first_runs_at_its_boundary(target: Target) -> None:
    path, name, now = f"root.{unique('cq')}", unique("cq"), int(time.time() * 1000)
    boundary = now + 3_000
    points = ", ".join(f"({now + offset}, 1)" for offset in range(0, 5_000, 250))
    target.run(f"INSERT INTO {path}.d(time, v) VALUES {points}")
    target.run(
        f"CREATE CQ {name} RESAMPLE EVERY 1s BOUNDARY {boundary} BEGIN SELECT v INTO {path}.c(v) FROM {path}.d END"
    )
    copied = until(lambda: rows_of(target.admin, f"SELECT v FROM {path}.c"))
    target.run(f"DROP CQ {name}")
    assert copied[0][0] >= boundary - 1_000


def test_doctor_names_users_and_continuous_queries_that_cannot_create_schema(target: Target) -> None:
    path, name = filled(target), unique("cq")
    limited = target.user(f"WRITE_DATA ON {path}.**", "USE_CQ ON root.**")
    everywhere, complete = target.user("WRITE ON root.**"), target.user(f"WRITE ON {path}.**")
    with closing(connect(target.port, limited)) as session:
        session.execute(f"CREATE CQ {name} RESAMPLE EVERY 1d BEGIN SELECT v INTO {path}.c(v) FROM {path}.open END")
    port = str(target.cluster.member(1).nodetool_port)
    command = [sys.executable, "-m", "iotdb_cluster", "doctor", "-p", port, "--json"]
    findings = json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=False).stdout)["findings"]
    by_user = {finding["what"].split()[1]: finding for finding in findings if finding["what"].startswith("user ")}
    assert name in by_user[limited]["what"]
    assert by_user[limited]["do"].endswith(f"run: GRANT WRITE_SCHEMA ON {path}.** TO USER {limited}")
    assert f"GRANT MANAGE_DATABASE ON root.** TO USER {everywhere}" in by_user[everywhere]["do"]
    assert not by_user[limited]["wrong"]
    assert complete not in by_user


def test_rest_accepts_credentials_without_a_scheme(target: Target) -> None:
    def status(header: str) -> int:
        with closing(http.client.HTTPConnection("127.0.0.1", target.cluster.member(1).web_port, 60)) as connection:
            headers = {"Authorization": header, "Content-Type": "application/json"}
            connection.request("POST", "/rest/v2/query", '{"sql": "SHOW VERSION"}', headers)
            return connection.getresponse().status

    right, wrong = (base64.b64encode(text).decode() for text in (b"root:root", b"root:other"))
    assert [status(header) for header in (right, f"Basic {right}", wrong, f"Bearer {right}")] == [200, 200, 401, 400]


def test_text_from_clients_cannot_forge_or_flood_log_records(target: Target) -> None:
    with pytest.raises(RequestRefused):
        connect(target.port, "a" * 5_000_000)
    with closing(connect(target.port, dialect=V0_12)) as old:
        old.execute("TRACING ON")
        rows_of(old, "SELECT v\nFROM root.forged")
        old.execute("TRACING OFF")
    logs = target.cluster.member(1).directory / "logs"
    assert max(map(len, (logs / "log_audit.log").read_text().splitlines())) < 3_000
    assert "SELECT v\\nFROM root.forged" in (logs / "log_all.log").read_text()
