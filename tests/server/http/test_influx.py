"""InfluxDB's API with the official clients, on the web port and on its own port."""

import base64
import gzip
import json
import re
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime

import influxdb
import influxdb_client
import msgspec
import pytest
import requests
from click.testing import CliRunner
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

from iotdb_cluster.cli.client.connection import LoginOptions, ServerConnection
from iotdb_cluster.cli.doctor import doctor
from iotdb_cluster.common.errors import Status
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.server.http.influx_phrases import with_retry_phrase
from tests.support.processes import Processes
from tests.support.write_interfaces import reserved_port, rows_of

T0 = 1_700_000_000_000
ROOT = ("root", "root")
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:influxdb")


class Server:
    def __init__(self, sql: ServerConnection, web_port: int, port: int, admin_port: int) -> None:
        self.sql, self.port, self.admin_port = sql, port, admin_port
        self.web, self.url = f"http://127.0.0.1:{web_port}", f"http://127.0.0.1:{port}"

    def write(self, database: str, lines: str | bytes, auth=ROOT, precision: str = "ms", **more) -> requests.Response:
        body = lines.encode() if isinstance(lines, str) else lines
        return requests.post(f"{self.web}/write?db={database}&precision={precision}", body, auth=auth, **more)

    def rows(self, query: str) -> list[tuple]:
        rows = rows_of(self.sql, query)
        return [tuple(cell.decode() if isinstance(cell, bytes) else cell for cell in row) for row in rows]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with reserved_port() as port:
        keys = {"enable_influx_port": "true", "influx_port": port}
        with Processes(tmp_path_factory.mktemp("influx"), nodes=1, **keys) as cluster:
            login = LoginOptions("127.0.0.1", cluster.ports[0], *ROOT, "UTC")
            with closing(login.connect(CURRENT_DIALECT, tables=True)) as sql:
                yield Server(sql, cluster.member(1).web_port, port, cluster.member(1).nodetool_port)
        assert cluster.complaints() == []


@pytest.mark.parametrize("compressed", [False, True])
def test_influxdb_1_client_writes_points(server: Server, compressed: bool) -> None:
    database = f"Home-{compressed}"
    with closing(influxdb.InfluxDBClient("127.0.0.1", server.port, *ROOT, database, gzip=compressed)) as client:
        assert client.ping() == "1.8.10"
        assert client.write_points([])  # Home Assistant's connection test
        client.create_database(database)
        fields = {"value": 21.5, "count": 2**63 - 1, "open": True, "friendly name": 'a "b", c\\'}
        points = [
            {"measurement": name, "tags": {"room": "a b,c=d"}, "time": T0, "fields": fields} for name in ("°C", "%")
        ]
        assert client.write_points(points, time_precision="ms")
        with pytest.raises(influxdb.exceptions.InfluxDBClientError, match="with SQL"):
            client.query("SELECT * FROM cpu")
    for table in ("°C", "%"):
        query = f'SELECT time, room, value, "count", "open", "friendly name" FROM "{database}"."{table}"'
        assert server.rows(query) == [(T0, "a b,c=d", *fields.values())]


@pytest.mark.parametrize("port", ["url", "web"])
def test_influxdb_2_client_writes_points_and_receives_line_errors(server: Server, port: str) -> None:
    with influxdb_client.InfluxDBClient(getattr(server, port), "root:root", org="any", enable_gzip=True) as client:
        assert client.ping()
        time = datetime.fromtimestamp(T0 / 1000, UTC).replace(microsecond=123_456)
        point = influxdb_client.Point("cpu").tag("host", "h1").field("note", "two\nlines").field("n", 7).time(time)
        with client.write_api(SYNCHRONOUS) as writer:
            writer.write(f"{port}/autogen", record=b"")
            writer.write(f"{port}/autogen", record=[point, "cpu,host=h2 n=8u"])
            for line, status in (("cpu n=true", 422), ("cpu n=", 400)):
                with pytest.raises(ApiException, match="line 1") as refused:
                    writer.write(port, record=line)
                assert refused.value.status == status
        with pytest.raises(ApiException, match="with SQL"):
            client.query_api().query('from(bucket: "b")')
    first, second = server.rows(f"SELECT time, host, note, n FROM {port}.cpu ORDER BY host")
    assert (first, second[1:]) == ((T0 + 123, "h1", "two\nlines", 7), ("h2", None, 8))
    assert abs(second[0] / 1000 - datetime.now(UTC).timestamp()) < 600


def write_v3(server: Server, query: str, lines: str, token: str = "root:root") -> requests.Response:
    return requests.post(f"{server.url}/api/v3/write_lp?{query}", lines, headers={"Authorization": f"Bearer {token}"})


def test_v3_infers_the_unit_of_each_timestamp(server: Server) -> None:
    lines = [f"m v={index} {(T0 // 1000 + index) * 1000**index}" for index in range(4)]
    for _ in range(2):  # new and known series
        assert write_v3(server, "db=units&no_sync=true", "\n".join(lines)).status_code == 204
    assert write_v3(server, "db=units&precision=millisecond", "m v=9 5").status_code == 204
    assert server.rows("SELECT time, v FROM units.m ORDER BY time") == [(5, 9), *((T0 + 1000 * n, n) for n in range(4))]
    for query in ("", "db=units&precision=h", "db=units&accept_partial=maybe"):
        assert write_v3(server, query, "m v=1").status_code == 400
    assert write_v3(server, "db=units", "m v=1", "root:wrong").status_code == 401


@pytest.mark.parametrize("bad", ["m v=", 'm v="text" 3', "m new=t 3"])
def test_v3_write_honors_accept_partial(server: Server, bad: str) -> None:
    database, lines = f"part{len(bad)}", f"m v=2,new=2 2\n{bad}\nm v=4 4"
    query = f"SELECT v FROM {database}.m ORDER BY time"
    assert write_v3(server, f"db={database}&accept_partial=false", "m v=1 1").status_code == 204
    refused = write_v3(server, f"db={database}&accept_partial=false", lines)
    assert (refused.status_code, refused.json()["data"]["line_number"]) == (400, 2)
    assert server.rows(query) == [(1,)]
    partial = write_v3(server, f"db={database}", lines)
    assert partial.status_code == 400
    assert partial.json() == {"error": "partial write of line protocol occurred", "data": [refused.json()["data"]]}
    assert server.rows(query) == [(1,), (2,), (4,)]


def test_influx_port_and_web_port_serve_their_own_health_endpoints(server: Server) -> None:
    assert requests.head(f"{server.url}/ping").status_code == 204
    assert requests.get(f"{server.url}/health").json()["status"] == "pass"
    assert requests.get(f"{server.url}/metrics").status_code == 404
    assert requests.get(f"{server.web}/ping").json() == {"code": 200, "message": "SUCCESS_STATUS"}
    assert requests.get(f"{server.web}/health").json()["serving"] is True


def test_bad_lines_are_reported_and_the_others_stored(server: Server) -> None:
    lines = [f"m,d=d{row % 50} v={row}.5 {T0 + row}" for row in range(60_000)]
    bad = {3: "m v=", 4: 'm v="open 1', 70: f'm v="text" {T0}', 59_999: f"m v=1 {T0}000000", 60_000: "m,t=a,t=b w=1"}
    for number, line in bad.items():
        lines[number - 1] = line
    response = server.write(
        "partial", gzip.compress("\n".join(lines).encode(), 1), headers={"Content-Encoding": "gzip"}
    )
    error = response.json()["error"]
    assert (response.status_code, error[:14], error[-9:]) == (400, "partial write:", "dropped=5")
    assert all(f"line {number}: " in error for number in bad), error
    total = sum(row + 0.5 for row in range(60_000) if row + 1 not in bad)
    assert server.rows("SELECT count(*), sum(v) FROM partial.m") == [(59_995, total)]


def test_colliding_points_are_reported_until_the_table_is_dropped(server: Server) -> None:
    statuses = [server.write("fine", line, precision="ns").status_code for line in ("m v=1 5", "m v=2 6", "M v=3 5")]
    assert (statuses, server.rows("SELECT v FROM fine.m")) == ([204, 400, 204], [(1.0,)])
    server.sql.execute("DROP TABLE fine.m")
    assert server.write("fine", "m v=2 6", precision="ns").status_code == 204


def test_influx_endpoints_enforce_table_privileges(server: Server) -> None:
    user = ("collector", "collector-1")
    server.sql.execute(f"CREATE USER {user[0]} '{user[1]}'")
    assert server.write("guarded", "m v=1 1").status_code == 204
    assert server.write("guarded", "m v=2 2", user).status_code == 403
    server.sql.execute("GRANT INSERT ON DATABASE guarded TO USER collector")
    for database, status in (("guarded", 200), ("another", 403)):
        response = requests.post(f"{server.url}/query", {"q": f'CREATE DATABASE "{database}"'}, auth=user)
        assert response.status_code == status
    response = server.write("guarded", "m v=3 3\nm v=4,w=1 4\nother v=1 1", user)
    assert response.status_code == 403
    assert response.json()["error"].endswith("dropped=2 (user is not authorized to write to database)")
    assert server.rows("SELECT v FROM guarded.m ORDER BY time") == [(1.0,), (3.0,)]
    for body, status in ("m w=1 5", 403), ("m w=1 5\nm v=6 6", 422):
        assert (
            requests.post(f"{server.url}/api/v2/write?bucket=guarded&precision=ms", body, auth=user).status_code
            == status
        )
    assert server.rows("SELECT v FROM guarded.m WHERE time > 3") == [(6.0,)]
    with closing(influxdb.InfluxDBClient("127.0.0.1", server.port, *user)) as client:
        assert client.get_list_database() == [{"name": "guarded"}]
        for statement in "DROP DATABASE guarded", "SHOW RETENTION POLICIES ON another":
            with pytest.raises(influxdb.exceptions.InfluxDBClientError, match="403"):
                client.query(statement)


WRITE_ROUTES = ("/write?db=", "/api/v2/write?bucket=", "/api/v3/write_lp?db=")


@pytest.mark.parametrize(("number", "route"), list(enumerate(WRITE_ROUTES)))
def test_a_type_conflict_has_the_wording_of_influxdb(server: Server, number: int, route: str) -> None:
    def write(line: str) -> requests.Response:
        return requests.post(f"{server.url}{route}types{number}", line, auth=ROOT)

    values = {"float": "1.5", "integer": "1i", "boolean": "true", "string": '"on"'}
    for stored, first in values.items():
        assert write(f"M{stored} Value={first}").status_code == 204
        for written in values.keys() - ({"float", "integer"} if stored in ("float", "integer") else {stored}):
            body = write(f"M{stored} Value={values[written]}").json()
            message = body["data"][0]["error_message"] if "data" in body else body.get("error") or body["message"]
            subject = f'input field "Value" on measurement "M{stored}"'
            assert f"field type conflict: {subject} is type {written}, already exists as type {stored}" in message
    server.sql.execute(f"CREATE TABLE types{number}.narrow (i INT32, f FLOAT, t TEXT, d DATE)")
    for field, phrase in (
        ("i=0.5", "is type float, already exists as type integer"),
        ("f=true", "is type boolean, already exists as type float"),
        ("t=1", "is type float, already exists as type string"),
        ("i=3000000000i", "conflict: 'i' has the type INT32, not INT64"),
        ("d=1", "conflict: 'd' has the type DATE, not DOUBLE"),
    ):
        assert phrase in write(f"narrow {field}").text


@pytest.mark.parametrize(
    ("grants", "has_table", "status"),
    [
        ([], True, 403),
        (["INSERT, CREATE ON DATABASE other"], False, 403),
        (["SELECT, CREATE ON DATABASE {}"], True, 403),
        (["INSERT ON DATABASE {}"], False, 403),
        (["INSERT ON DATABASE {}"], True, 204),
        (["INSERT, CREATE ON DATABASE {}"], False, 204),
        (["INSERT ON {}.m"], True, 204),
        (["INSERT ON {}.m"], False, 403),
        (["INSERT ON {}.m", "CREATE ON DATABASE {}"], False, 204),
        (["INSERT ON DATABASE {} WHERE site = 'a'"], True, 204),
        (["INSERT ON DATABASE {} WHERE plant = 'a'"], True, 403),
    ],
)
def test_an_empty_write_predicts_a_real_one(server: Server, grants: list[str], has_table: bool, status: int) -> None:
    name = f"probe{len(server.rows('LIST USER'))}"
    server.sql.execute(f"CREATE USER {name} 'collector-1'")
    if has_table:
        assert server.write(name, "m,site=a v=1 1").status_code == 204
    for grant in grants:
        server.sql.execute(f"GRANT {grant.format(name)} TO USER {name}")
    databases = server.rows("SHOW DATABASES")
    for route in WRITE_ROUTES:
        for body in "", "\n", "# nothing\n":
            response = requests.post(f"{server.url}{route}{name.title()}", body, auth=(name, "collector-1"))
            assert response.status_code == status, (route, body, response.text)
    assert server.rows("SHOW DATABASES") == databases
    assert server.write(name, "m,site=a v=2 2", (name, "collector-1")).status_code == status


def test_an_empty_write_to_an_impossible_database_is_refused(server: Server) -> None:
    for database in "information_schema", "a%0Ab", "x" * 300:
        assert [server.write(database, body).status_code for body in ("", "m v=1")] == [400, 400]
    response = requests.get(f"{server.url}/api/v2/orgs?org=home", auth=ROOT)
    assert (response.status_code, response.json()["message"][-12:]) == (404, "InfluxDB 1.x")


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
def test_a_login_may_be_in_utf_8_or_latin_1(server: Server, encoding: str) -> None:
    user = f"Kühlraum {encoding}"
    server.sql.execute(f"CREATE ROLE cold_{encoding[:3]}")
    server.sql.execute(f"GRANT INSERT, CREATE ON DATABASE cold TO ROLE cold_{encoding[:3]}")
    server.sql.execute(f'CREATE USERS "{user}" WITH ROLE cold_{encoding[:3]}')
    ((*_, secret),) = server.rows(f'CREATE SECRET first FOR USER "{user}"')
    for password, statuses in (secret, [204, 204, 204, 200]), ("größer", [401] * 4):
        login = f"{user}:{password}".encode(encoding)
        basic = b"Basic " + base64.b64encode(login)
        responses = [
            requests.post(f"{server.url}{route}cold", "m v=1 1", headers={"Authorization": header})
            for route, header in zip(WRITE_ROUTES, (basic, b"Token " + login, b"Bearer " + login), strict=True)
        ]
        query = {"sql": "SHOW DATABASES"}
        responses.append(
            requests.post(f"{server.web}/rest/table/v1/query", json=query, headers={"Authorization": basic})
        )
        assert [response.status_code for response in responses] == statuses


def test_every_final_error_of_write_has_a_phrase_that_stops_the_retries_of_the_java_client(server: Server) -> None:
    server.sql.execute("CREATE DATABASE final WITH (TTL=86400000)")
    soon = 4_000_000_000_000_000_000
    responses = [
        (server.write("final", "m v=1 5"), "points beyond retention policy"),
        (server.write("final", f"m v=1 {soon + 1}\nm v=2 {soon + 2}", precision="ns"), "unable to parse"),
        *((server.write("final", line), "unable to parse") for line in ("m,a=1,a=2 v=1", "m,time=1 v=1", "m v=")),
        (server.write("final", f"{'m' * 300} v=1"), "unable to parse"),
        (server.write("final", "m v=1", precision="days"), "unable to parse"),
        (server.write("final", "m v=1", headers={"Content-Encoding": "br"}), "unable to parse"),
        (server.write("final", "m v=1", ("root", "wrong")), "authorization failed"),
    ]
    for response, phrase in responses:
        assert 400 <= response.status_code < 500
        assert response.json()["error"].count(phrase) == 1
    packed = server.write("final", "m v=1 5", headers={"Accept": "application/x-msgpack"})
    assert "points beyond retention policy" in msgspec.msgpack.decode(packed.content)["error"]


def test_a_temporary_error_has_no_final_phrase_even_in_a_name() -> None:
    message = with_retry_phrase("'unable to parse' keeps changing: try again", 503, Status.STORAGE_GROUP_NOT_READY)
    assert message == "'unable_to_parse' keeps changing: try again"


def test_influxql_creates_lists_and_drops_databases(server: Server) -> None:
    with closing(influxdb.InfluxDBClient("127.0.0.1", server.port, *ROOT, "Home.Lab")) as client:
        client.query('create database "Home.Lab" with duration 2d12h replication 1 shard duration 1h name "raw";')
        for value, policy in enumerate((None, "hourly")):
            client.write_points([f"m v={value}"], retention_policy=policy, protocol="line")
        assert [server.rows(f'SELECT v FROM "home.lab".{table}') for table in ("m", "m__hourly")] == [[(0,)], [(1,)]]
        assert [tuple(policy.values()) for policy in client.get_list_retention_policies()] == [
            ("raw", "60h0m0s", "168h0m0s", 1, True),
            ("hourly", "0s", "168h0m0s", 1, False),
        ]
        for statement, error in (
            ('CREATE DATABASE "Home.Lab" WITH DURATION 1d', "conflicts"),
            ('DROP DATABASE "home.lab"', "shares a database"),
            ('DROP DATABASE "Home.Lab"; SELECT 1', "with SQL"),
            ("CREATE DATABASE x WITH DURATION 1m", "1 hour"),
            ("SHOW RETENTION POLICIES ON x", "does not exist"),
        ):
            with pytest.raises(influxdb.exceptions.InfluxDBClientError, match=error):
                client.query(statement)
        before, _, after = client.query('SHOW DATABASES; DROP DATABASE "Home.Lab"; SHOW DATABASES')
        assert [{"name": "Home.Lab"} in result.get_points() for result in (before, after)] == [True, False]


@pytest.mark.parametrize("size", [4 * 2**20 - 10, 5_000_000])
def test_oversized_line_is_rejected_and_other_lines_are_stored(server: Server, size: int) -> None:
    response = server.write("big", f'm{size} s="a" 1\nm{size} s="{"x" * size}" 1\nm{size} s="b" 2')
    assert (response.status_code, response.json()["error"][:22]) == (400, "partial write: line 2:")
    assert server.rows(f"SELECT s FROM big.m{size} ORDER BY time") == [("a",), ("b",)]


@pytest.mark.parametrize(
    ("query", "headers", "status"),
    [
        ("db=a&u=root&p=root", {}, 204),
        ("db=a", {}, 401),
        ("db=a", {"Authorization": "Token root:wrong"}, 401),
        ("db=a", {"Authorization": "Token opaque"}, 401),
        ("u=root&p=root", {}, 400),
        ("db=a.b&u=root&p=root", {}, 204),
        ("db=a%0Ab&u=root&p=root", {}, 400),
        ("db=a&u=root&p=root&precision=d", {}, 400),
        ("db=a&u=root&p=root", {"Content-Encoding": "gzip"}, 400),
        ("db=a&u=root&p=root", {"Origin": "null"}, 403),
    ],
)
def test_influx_write_returns_status_for_credentials_and_parameters(
    server: Server, query: str, headers: dict[str, str], status: int
) -> None:
    assert requests.post(f"{server.url}/write?{query}", b"m v=1", headers=headers).status_code == status


def test_a_body_over_the_limit_is_refused(server: Server) -> None:
    body = gzip.compress(b"m v=1 1\n" * (4 * 2**20 + 1), 1)
    assert server.write("large", body, headers={"Content-Encoding": "gzip"}).status_code == 413


def test_metrics_and_doctor_report_rejected_lines(server: Server) -> None:
    def counts() -> dict[str, int]:
        samples = re.findall(
            r'influx_\w+_lines_total\{reason="(\w+)"\} (\d+)', requests.get(f"{server.web}/metrics").text
        )
        return {reason: int(count) for reason, count in samples}

    before = counts()
    lines = ["m v=1,V=1 1", "m v=2 2", "m v=", "m", "m,t=a v=t 1", "m,time=1 v=1", f"{'m' * 256} v=1"]
    server.write("counted", "\n".join(lines), precision="ns")
    added = {reason: count - before[reason] for reason, count in counts().items() if count > before[reason]}
    assert added == {"column": 1, "precision": 1, "syntax": 2, "type": 1, "name": 1, "limit": 1}
    report = json.loads(CliRunner().invoke(doctor, ["-p", str(server.admin_port), "--json"]).output)
    (finding,) = [finding for finding in report["findings"] if "rejected (precision)" in finding["what"]]
    assert finding["wrong"]
    assert "database counted" in finding["what"]
    assert "timestamp_precision=ns" in finding["do"]
