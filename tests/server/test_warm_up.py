"""A node loads the table query engine before it serves clients, but only if the cluster has tables."""

from contextlib import closing
from pathlib import Path

import pytest

from bench.harness.thrift import Session
from tests.support.processes import Processes


@pytest.mark.slow
def test_restarted_node_has_loaded_the_query_engine_only_if_there_is_a_table(tmp_path: Path) -> None:
    with Processes(tmp_path, nodes=1) as cluster:
        for statement, is_loaded in (("CREATE DATABASE plant", False), ("CREATE TABLE plant.t (kwh DOUBLE)", True)):
            with closing(Session(cluster.ports[0])) as session:
                session.execute("SET SQL_DIALECT=TABLE")
                session.execute(statement)
            cluster.kill(1)
            cluster.launch(1)
            cluster.wait_for(1)
            assert ("duckdb" in Path(f"/proc/{cluster.pid(1)}/maps").read_text()) == is_loaded
