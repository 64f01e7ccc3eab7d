"""`iotdb demo`, the port hints next to its directory, and every SQL example of the README and the manual."""

import re
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from iotdb_cluster.cli.client import port_hints
from iotdb_cluster.cli.client.connection import RemoteResultSet, ServerConnection
from iotdb_cluster.cli.local_cluster import demo
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, LoopbackNode
from iotdb_cluster.cli.main import main
from iotdb_cluster.dialects import V1_0
from tests.support import processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
# Their examples share one table session: tests/table_sql/test_cluster.py
TESTED_ELSEWHERE = {ROOT / "docs" / f"{name}.md" for name in ("table-queries", "table-select", "saved-queries")}
TESTED_ELSEWHERE.add(ROOT / "docs" / "reference-tables.md")  # likewise
TESTED_ELSEWHERE |= {*(ROOT / "docs").glob("*tutorial.md")}  # they need their imports: tests/cli/test_tutorial.py
TESTED_ELSEWHERE |= {ROOT / "docs" / "recipes.md"}  # tests/table_sql/test_recipes.py
TESTED_ELSEWHERE |= {ROOT / "docs" / "upgrade-notes.md"}  # its queries need a backup: tests/released/test_lost_rows.py
# tests/server/postgres/test_manual.py
TESTED_ELSEWHERE |= {*(ROOT / "docs").glob("postgres*.md"), ROOT / "docs" / "table-arrays.md"}
TESTED_ELSEWHERE.add(ROOT / "docs" / "influxdb-timescaledb.md")  # in tests/cli/moving, beside the real servers
TESTED_ELSEWHERE.add(ROOT / "docs" / "mqtt.md")  # its queries need its messages: tests/server/mqtt/test_recipes.py
TESTED_ELSEWHERE.add(ROOT / "docs" / "replication.md")  # it needs three servers: tests/cli/test_replication_guide.py
TESTED_ELSEWHERE.add(ROOT / "docs" / "recovery.md")  # its SQL needs its restores: tests/cli/test_recovery_guide.py
TESTED_ELSEWHERE.add(ROOT / "docs" / "report-recipes.md")  # tests/coordinator/views/test_report_recipes.py
PAGES = [ROOT / "README.md", *sorted(set((ROOT / "docs").glob("*.md")) - TESTED_ELSEWHERE)]
BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
SQL_START = re.compile(r"\s*(SELECT|INSERT|CREATE|ALTER|DELETE|DROP|SHOW|COUNT|SET|UNSET|GRANT|REVOKE|LIST|EXPLAIN) ")
SQL_COMMAND = re.compile(r"^\s*(?:sbin/)?iotdb sql ((?:.* )?-e [\"'].*)$", re.MULTILINE)


@dataclass(frozen=True)
class Demo:
    """A running demo: the directory in which it was started, its node, and the command's output."""

    directory: Path
    node: LoopbackNode
    output: str


def run_demo(directory: Path, offset: int) -> str:
    (command,) = re.findall(r"^(sbin/iotdb demo)\b", "\n".join(PAGES[0].read_text().splitlines()[:25]), re.MULTILINE)
    script, *arguments = command.split()
    process = subprocess.run(
        [ROOT / script, *arguments, "--port-offset", str(offset)],
        cwd=directory, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (process.returncode, process.stderr) == (0, "")
    return process.stdout


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    directory, offset = tmp_path_factory.mktemp("demo"), processes.free_offset()
    try:
        yield Demo(directory, LoopbackNode(1, directory / "iotdb-demo" / "node1", offset), run_demo(directory, offset))
    finally:
        cluster = LoopbackCluster(directory / "iotdb-demo")
        cluster.stop(cluster.members, quietly=True)


def first_column(port: int, statement: str) -> list[object]:
    with closing(ServerConnection("127.0.0.1", port)) as connection:
        connection.open("root", "root", "UTC", V1_0)
        result = connection.execute(statement)
        pages = result.pages() if isinstance(result, RemoteResultSet) else ()
        values = [value for page in pages for value in page.columns[0].cells.tolist()]
    return [value.decode() if isinstance(value, bytes) else value for value in values]


def test_demo_loads_data_runs_a_query_and_prints_next_steps(started: Demo) -> None:
    sites = re.findall(r"^\| *(\w+)\| +(\d+)\|", started.output, re.MULTILINE)
    assert sites == [("harbor", "8"), ("mill", "8"), ("office", "8")]
    for number in (1, 2, 3):
        count = f"SELECT count(temperature) FROM root.demo.press{number}"
        assert first_column(started.node.client_port, count) == [24 * 120]
    assert f"http://127.0.0.1:{started.node.web_port} " in started.output
    assert f"iotdb sql --port {started.node.client_port}\n" in started.output
    assert "iotdb stop --data iotdb-demo\n" in started.output
    assert [path.name for path in started.directory.iterdir()] == ["iotdb-demo"]


def test_demo_loads_a_table_that_its_printed_command_reads(started: Demo, capsys: pytest.CaptureFixture[str]) -> None:
    (arguments,) = re.findall(r"^Table SQL: +\S*iotdb (.*)$", started.output, re.MULTILINE)
    assert main([*arguments.split(), "-e", "SELECT count(DISTINCT site), count(DISTINCT meter) FROM meters"]) == 0
    assert re.search(r"\| +3\| +24\|", capsys.readouterr().out)


def test_demo_has_an_alert_with_episodes_and_a_screen(started: Demo, capsys: pytest.CaptureFixture[str]) -> None:
    (arguments,) = re.findall(r"^Table SQL: +\S*iotdb (.*)$", started.output, re.MULTILINE)
    assert main([*arguments.split(), "-e", "SELECT DISTINCT site FROM overload; SHOW SCREENS"]) == 0
    assert re.search(r"(?s)\|harbor\|.*\| *Plant\|", capsys.readouterr().out)


def test_second_demo_run_reuses_node_and_keeps_data(started: Demo) -> None:
    port, pid = started.node.client_port, started.node.pid
    (last,) = first_column(port, "SELECT max_time(pressure) FROM root.demo.press1")
    total = f"SELECT sum(temperature) FROM root.demo.press1 WHERE time <= {last}"
    before = first_column(port, total)
    assert "already running" in run_demo(started.directory, started.node.offset)
    assert started.node.pid == pid
    assert first_column(port, total) == pytest.approx(before, rel=1e-12)


def test_the_demo_refuses_a_directory_with_other_content(tmp_path: Path, started: Demo) -> None:
    (tmp_path / "cluster.json").write_text("{}")
    command = [ROOT / "sbin/iotdb", "demo", "--data", tmp_path, "--port-offset", str(started.node.offset)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 1
    assert "was not created by the demo" in process.stderr
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("cluster.json", "{}")]


def test_the_demo_avoids_taken_ports_and_those_of_a_stopped_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    distinct: set[int] = set()
    while len(distinct) < 3:  # an offset that nothing listens on can be returned twice
        distinct.add(processes.free_offset())
    taken, reserved, free = offsets = list(distinct)
    (tmp_path / "iotdb-data").mkdir()
    (tmp_path / "iotdb-data/cluster.json").write_text(f'{{"nodes": 1, "replication": 1, "port_offset": {reserved}}}')
    cluster = LoopbackCluster(tmp_path / "iotdb-demo")
    with socket.create_server(("127.0.0.1", LoopbackNode(1, tmp_path, taken).web_port)):
        demo.choose_ports(cluster, offsets)
    assert (cluster.nodes, cluster.offset) == (1, free)


# --- port hints -------------------------------------------------------------------------------------------------------

CLIENT_COMMANDS = {
    "sql": ["-e", "SHOW VERSION"],
    "cli": ["-e", "SHOW VERSION"],
    "import": ["readings.csv"],
    "export": ["root.demo"],
}
ADMIN_COMMANDS = {"nodetool": ["status"], "top": [], "doctor": []}


@pytest.fixture
def defaults(monkeypatch: pytest.MonkeyPatch) -> LoopbackNode:
    """Point the commands' default ports at a node that is not running, and return that node."""
    member = LoopbackNode(1, Path(), processes.free_offset())
    monkeypatch.setitem(port_hints.DEFAULT_PORTS, "cluster_rpc_port", member.client_port)
    monkeypatch.setitem(port_hints.DEFAULT_PORTS, "nodetool_port", member.nodetool_port)
    monkeypatch.setattr("iotdb_cluster.cli.doctor.DEFAULT_PORTS", ())
    return member


def failure_of(capsys: pytest.CaptureFixture[str], command: str, port: int, *arguments: str) -> str:
    try:
        code = main([command, "-p", str(port), *arguments])
    except SystemExit as stop:
        code = int(stop.code or 0)
    assert code != 0
    return "".join(capsys.readouterr())


@pytest.mark.parametrize("command", [*CLIENT_COMMANDS, *ADMIN_COMMANDS])
def test_commands_suggest_the_port_of_the_node_in_the_current_directory(
    started: Demo,
    defaults: LoopbackNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "readings.csv").write_text("time,level\n2024-01-01 00:00,1\n")
    attribute = "client_port" if command in CLIENT_COMMANDS else "nodetool_port"
    default, actual = getattr(defaults, attribute), getattr(started.node, attribute)
    arguments = (CLIENT_COMMANDS | ADMIN_COMMANDS)[command]
    assert "the node in" not in failure_of(capsys, command, default, *arguments)
    (tmp_path / "iotdb-data").symlink_to(started.directory / "iotdb-demo")
    hint = f"the node in ./iotdb-data uses port {actual}: add -p {actual}"
    assert hint in failure_of(capsys, command, default, *arguments)
    assert "the node in" not in failure_of(capsys, command, default + 1, *arguments)


def test_connection_error_suggests_starting_the_stopped_node(
    defaults: LoopbackNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    conf = tmp_path / "iotdb-data" / "node1" / "conf"
    conf.mkdir(parents=True)
    (conf / "iotdb-cluster.properties").write_text("cluster_rpc_port=4711\n", encoding="utf-8-sig")
    text = failure_of(capsys, "sql", defaults.client_port, "-e", "SHOW VERSION")
    assert "the node in ./iotdb-data is not running: run `iotdb start`, then add -p 4711" in text


# --- the manual -------------------------------------------------------------------------------------------------------


def examples_of(page: Path) -> list[tuple[list[str], str]]:
    """Return the arguments of `iotdb sql` for each example, with the table that the page shows after it, if any.

    An example is a block of SQL, or a line `iotdb sql ... -e "..."` in any other block.
    """
    blocks = [(language, text) for _, language, text in BLOCK.findall(page.read_text())]
    examples = []
    for (language, text), (_, following) in zip(blocks, [*blocks[1:], ("", "")], strict=False):
        table = following if following.startswith("+-") else ""
        if language == "sql" or (not language and SQL_START.match(text)):
            examples.append((["-e", text], table))
        else:
            examples += [(shlex.split(arguments, comments=True), "") for arguments in SQL_COMMAND.findall(text)]
    return examples


def reset(port: int) -> None:
    """Remove everything except the demo's data, so that each page starts as a reader of that page does."""
    first_column(port, "SET SYSTEM TO RUNNING")
    for listing, kind, kept in (
        ("SHOW CQS", "CQ", ""),
        ("SHOW DATABASES", "DATABASE", "root.demo"),
        ("SHOW DEVICE TEMPLATES", "DEVICE TEMPLATE", ""),
        ("LIST USER", "USER", "root"),
        ("LIST ROLE", "ROLE", ""),
    ):
        for name in set(first_column(port, listing)) - {kept}:
            first_column(port, f"DROP {kind} {name}")
    for path in set(first_column(port, "SHOW ALL TTL")) - {"root.**"}:
        first_column(port, f"UNSET TTL TO {path}")


def test_sql_examples_are_extracted_from_the_manual() -> None:
    pages = {page.name for page in PAGES if examples_of(page)}
    assert pages >= {"README.md", "sql-select.md", "sql-schema.md", "sql-inserts.md", "continuous-queries.md"}


@pytest.mark.parametrize("page", [page for page in PAGES if examples_of(page)], ids=lambda page: page.name)
def test_manual_sql_examples_run_and_print_documented_output(
    started: Demo, capsys: pytest.CaptureFixture[str], page: Path
) -> None:
    reset(started.node.client_port)
    for arguments, table in examples_of(page):
        address = ["--host", "127.0.0.1", "--port", str(started.node.client_port)]
        code = main(["sql", *arguments, *address, "--zone", "UTC"])
        out, errors = capsys.readouterr()
        assert (code, errors) == (0, ""), arguments
        assert table in out, arguments


# --- last: this moves the node ----------------------------------------------------------------------------------------


def test_stopped_demo_restarts_on_free_ports_with_its_data(started: Demo, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(started.directory)
    first_column(started.node.client_port, "INSERT INTO root.mine.d(time, v) VALUES (1, 2.5)")
    offset = processes.free_offset()  # differs from the node's only while the node runs
    assert main(["stop"]) == 0
    assert started.node.pid is None
    cluster = LoopbackCluster(Path("iotdb-demo"))
    with socket.create_server(("127.0.0.1", started.node.client_port)):
        demo.choose_ports(cluster, [offset])
        assert "Started a node" in run_demo(started.directory, offset)
    assert first_column(cluster.members[0].client_port, "SELECT sum(v) FROM root.mine.d") == [2.5]
