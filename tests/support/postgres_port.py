"""A node whose PostgreSQL port is enabled, with the table database `plant`."""

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from bench.harness.thrift import Session
from tests.support.processes import Processes
from tests.support.tuned_nodes import tuned
from tests.support.write_interfaces import reserved_port


@dataclass
class PostgresNode:
    """Node 1 of a cluster, and its PostgreSQL port. `connect` and `psql` use the time zone UTC."""

    cluster: Processes
    port: int

    def url(self, database: str = "plant", user: str = "root", password: str = "root") -> str:
        return f"postgresql://{user}:{password}@127.0.0.1:{self.port}/{database}"

    def connect(self, **options: Any) -> psycopg.Connection:
        """Connect with psycopg 3, by default in autocommit mode."""
        return psycopg.connect(self.url(), **{"autocommit": True, "options": "-c TimeZone=UTC"} | options)

    def execute(self, *statements: str) -> None:
        """Run statements in a table session of root that uses `plant`."""
        with closing(Session(self.cluster.ports[0])) as session:
            for statement in ("SET SQL_DIALECT=TABLE", "CREATE DATABASE IF NOT EXISTS plant", "USE plant", *statements):
                session.execute(statement)

    def psql(self, *arguments: str) -> str:
        """Run psql and return its output. Any error fails the test."""
        command = ["psql", "-X", "-v", "ON_ERROR_STOP=1", "-d", self.url(), *arguments]
        environment = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "PGTZ": "UTC"}
        run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        assert run.returncode == 0, run.stderr
        return run.stdout


@contextmanager
def postgres_node(
    directory: Path, thresholds: Mapping[str, float] | None = None, **keys: Any
) -> Iterator[PostgresNode]:
    """Run a single node with these test values of thresholds, and configuration keys."""
    with (
        reserved_port() as port,
        tuned(
            Processes(directory, nodes=1, enable_postgres_port="true", postgres_port=port, **keys), thresholds or {}
        ) as cluster,
    ):
        node = PostgresNode(cluster, port)
        node.execute()
        yield node
