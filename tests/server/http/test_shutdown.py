"""A node stops promptly while HTTP requests are still running."""

import json
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection

import pytest

from bench.harness.http import AUTHORIZATION
from tests.support.processes import Processes
from tests.support.write_interfaces import connect, until

HEADERS = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}
ENDLESS_QUERY = "SELECT max(a.n + b.n * c.n + e.n) FROM d.t a, d.t b, d.t c, d.t e"


@pytest.mark.slow
def test_sigterm_cancels_a_running_table_query(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=1) as cluster:
        node = cluster.member(1)
        with closing(connect(node.client_port, tables=True)) as session:
            rows = ", ".join(f"({number}, {number})" for number in range(1_000))
            for sql in ("CREATE DATABASE d", "CREATE TABLE d.t (n INT64)", f"INSERT INTO d.t VALUES {rows}"):
                session.execute(sql)
            session.execute("SELECT max(n + 1) FROM d.t")  # loads the query engine

        def is_running() -> bool:
            with closing(HTTPConnection("127.0.0.1", node.web_port, 60)) as monitor:
                monitor.request("POST", "/rest/v2/query", json.dumps({"sql": "SHOW QUERIES"}), HEADERS)
                return ENDLESS_QUERY in monitor.getresponse().read().decode()

        with closing(HTTPConnection("127.0.0.1", node.web_port, 60)) as client:
            client.request("POST", "/rest/table/v1/query", json.dumps({"sql": ENDLESS_QUERY}), HEADERS)
            assert until(is_running)
            cluster.loopback.stop([node])
        assert "the node has stopped on request" in cluster.log(1)
