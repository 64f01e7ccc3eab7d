"""Runs the newest Python client against a cluster, and the examples with both the newest and the 0.12 client."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.dialects import V1_0
from tests.clients import run
from tests.clients.documented_programs import programs
from tests.support.certificates import PAGE, make_authority, make_certificate
from tests.support.newest_client import newest_python
from tests.support.processes import Processes

HERE = Path(__file__).parent
EXAMPLES = sorted((HERE.parents[1] / "examples").glob("*.py"))
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def newest() -> str:
    return newest_python()


@pytest.fixture(params=["0.12", "newest"])
def python(request: pytest.FixtureRequest) -> str:
    """Return the path of an interpreter that has the given version of the Python client."""
    return sys.executable if request.param == "0.12" else str(request.getfixturevalue("newest"))


@pytest.fixture
def admin(cluster: Processes) -> Iterator[ServerConnection]:
    with closing(ServerConnection("127.0.0.1", cluster.ports[0])) as connection:
        connection.open("root", "root", "UTC", V1_0)
        yield connection


def run_example(python: str, example: Path, ports: list[int], *switches: str) -> subprocess.CompletedProcess[str]:
    addresses = ["--port", str(ports[-1])]
    if example.name == "client_main.py":
        addresses = ["-ip", str(ports[0]), "-qp", ",".join(map(str, ports))]
    command = [python, str(example), *addresses, *switches]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_newest_python_client_passes_api_checks_and_documented_examples(cluster: Processes, newest: str) -> None:
    outcome = run.run([newest, "-m", "tests.clients.newest_python", run.HOST, run.ports(cluster)], cluster)
    assert outcome["ok"], "\n".join(outcome["said"])
    for program in programs("python", cluster.ports[0], "README.md", "docs/clients.md", "docs/tree-tutorial.md"):
        assert run.differences(program, [newest, "-c", program.text]) == []


def test_python_table_session_inserts_and_queries_rows(cluster: Processes, newest: str) -> None:
    outcome = run.run([newest, "-m", "tests.clients.newest_python_tables", run.HOST, run.ports(cluster)], cluster)
    assert outcome["ok"], "\n".join(outcome["said"])


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_documented_tls_example_logs_in(new_cluster: Callable[..., Processes], newest: str, tmp_path: Path) -> None:
    make_authority(tmp_path)
    secured = new_cluster(nodes=1, **{f"rpc_tls_{name}": path for name, path in make_certificate(tmp_path).items()})
    secured.loopback.start()
    (program,) = re.findall(r"```python\n([^`]*use_ssl=True[^`]*)```", PAGE.read_text())
    program = program.replace("55560", str(secured.ports[0]))
    program += "print(session.execute_query_statement('SHOW CURRENT_USER').next().get_fields()[0])"
    process = subprocess.run(
        [newest, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (process.returncode, process.stdout) == (0, "root\n"), process.stderr


def test_examples_succeed_repeatedly_and_in_reverse_order(cluster: Processes, python: str) -> None:
    outputs = {}
    for example in [*EXAMPLES, *reversed(EXAMPLES)]:
        process = run_example(python, example, cluster.ports[:2])
        assert (process.returncode, process.stderr) == (0, ""), example.name
        outputs[example.name] = process.stdout
    assert outputs["quickstart.py"].count("sixth") == 2  # in all rows, and as the last value
    rows = outputs["client_main.py"].split("> SELECT s1 FROM root.beijing.d1\n")[1].splitlines()[1:11]
    assert rows == [f"{day * 86_400_000} | {day * 0.1}" for day in range(10)]


def test_steps_of_the_cluster_demo_can_be_repeated(cluster: Processes, python: str) -> None:
    example = HERE.parents[1] / "examples" / "client_main.py"
    for switches in (["-i"], ["-i", "-dsg"], ["-q", "-ds", "-dsg"]):
        process = run_example(python, example, cluster.ports[:1], *switches)
        assert (process.returncode, process.stderr) == (0, ""), switches


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.name)
def test_examples_exit_with_1_if_a_step_fails(
    cluster: Processes, admin: ServerConnection, python: str, example: Path
) -> None:
    admin.execute("SET SYSTEM TO READONLY")
    try:
        process = run_example(python, example, cluster.ports[:1])
    finally:
        admin.execute("SET SYSTEM TO RUNNING")
    assert process.returncode == 1
    assert "read-only" in process.stderr.lower()
    assert "Traceback" not in process.stderr


def test_the_nodes_logged_no_errors(cluster: Processes) -> None:
    assert cluster.complaints() == []
