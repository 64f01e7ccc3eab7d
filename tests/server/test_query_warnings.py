"""A query's warnings reach the clients of each port, and change neither rows, status nor exit code."""

import json
import subprocess
import sys
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from tests.support.postgres_port import PostgresNode

pytestmark = pytest.mark.slow

DAILY = "SELECT date_trunc('day', time) AS time, count(kwh) / count(*) AS kwh FROM dipping GROUP BY 1"
TOTAL = "SELECT sum(counter_diff(kwh)) AS kwh FROM dipping WHERE time <> '1970-01-01T00:00:00.002Z'"


@pytest.fixture(scope="module")
def node(postgres: PostgresNode) -> PostgresNode:
    tables = (f"CREATE TABLE {name} (kwh DOUBLE)" for name in ("dipping", "means"))
    postgres.execute(*tables, "INSERT INTO dipping VALUES (1, 100), (2, 95), (3, 104)")
    return postgres


def test_the_shell_prints_warnings_to_standard_error(node: PostgresNode) -> None:
    script = (
        f"USE plant; {TOTAL}; CREATE VIEW saved AS {DAILY}; CREATE MATERIALIZED VIEW stored AS {DAILY};"
        "INSERT INTO means SELECT * FROM saved;"
        "PREPARE p FROM SELECT count(*) AS n FROM dipping WHERE extract(dow FROM time) = ?;"
        "EXECUTE p USING 4; EXECUTE p USING 0; EXECUTE p USING 4;"
    )
    options = "--tables", "--zone", "UTC", "--format", "csv", "--port", str(node.cluster.ports[0])
    command = [sys.executable, "-m", "iotdb_cluster", "sql", *options]
    run = subprocess.run(command, input=script, capture_output=True, text=True, timeout=120, check=False)
    assert (run.returncode, run.stdout.split()) == (0, ["kwh", "4.0", "n", "3", "n", "0", "n", "3"]), run.stderr
    for line, advice in zip(run.stderr.splitlines(), ("FILTER", "1.0 *", "1.0 *", "1.0 *", "isodow"), strict=True):
        assert line.startswith("Warning: ")
        assert advice in line


def test_rest_responses_have_warnings_only_if_there_are_any(node: PostgresNode) -> None:
    def post(call: str, sql: str) -> Any:
        headers = {"Authorization": f"Basic {b64encode(b'root:root').decode()}", "Content-Type": "application/json"}
        with closing(HTTPConnection("127.0.0.1", node.cluster.member(1).web_port)) as connection:
            connection.request("POST", f"/rest/table/v1/{call}", json.dumps({"database": "plant", "sql": sql}), headers)
            response = connection.getresponse()
            assert response.status == 200
            return json.load(response)

    total = post("query", TOTAL)
    assert total["values"] == [[4]]
    assert "FILTER" in total["warnings"][0]
    assert "warnings" not in post("query", TOTAL.replace("<>", ">="))
    written = post("nonQuery", f"INSERT INTO means {DAILY}")
    assert (written["code"], written["message"], len(written["warnings"])) == (200, "SUCCESS_STATUS", 1)


def test_postgres_clients_get_a_notice_for_each_execution(node: PostgresNode) -> None:
    notices = []
    with node.connect() as connection:
        connection.add_notice_handler(lambda notice: notices.append((notice.severity, notice.sqlstate)))
        text = "SELECT count(*) FROM dipping WHERE extract(dow FROM time) = %s"
        for day, rows, count in (4, 3, 0), (7, 0, 1), (7, 0, 2), (0, 0, 2):
            assert connection.execute(text, [day], prepare=True).fetchall() == [(rows,)]
            assert notices == [("WARNING", "01000")] * count
        assert connection.execute(f"INSERT INTO means {DAILY}").rowcount == 1
        connection.execute("SET client_min_messages = error")
        assert connection.execute(TOTAL).fetchall() == [(4,)]
        assert len(notices) == 3
