"""Runs the stock clients, both 0.12 and the newest, against a cluster of real processes.

    python -m tests.clients.run [TARGET...]

Starts three nodes on free ports, builds this directory's programs outside the repository, and runs each against all
nodes. Java needs a JDK and Maven, Go its module proxy, and the newest Python client `make env`. Prints one JSON object
per target, with "skipped" if a tool is missing, which is a failure if CI=true. Exits with 0 only if no target failed.

The "newest" targets use pinned versions. The "registry" targets run the same programs with the highest versions that
Maven Central, the Go module proxy and PyPI have, and print them. They run only if they are named.

The PostgreSQL clients read the sample database from a separate node; node-postgres needs npm. Those that write are
compared with PostgreSQL 15. Superset and pgAdmin take minutes to install, and run only if they are named.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

from tests.clients.documented_programs import Program, programs
from tests.support.newest_client import newest_python
from tests.support.postgres_port import postgres_node
from tests.support.processes import ROOT, Processes
from tests.support.sample_plant import TABLE_STATEMENTS
from tests.support.written_tables import COLUMNS, POSTGRES_COLUMNS, reference_database, stored_rows

HERE = Path(__file__).parent


BUILD_S_MAX = 900
RUN_S_MAX = 300
LINES_SHOWN = 40
HOST = "127.0.0.1"
JAVA_PARTS = ["session", "leaders", "pool", "jdbc", "big", "failover"]
JAVA_PROGRAMS = ("Newest", "Tables", "Failover", "Prepared")
# These find the nodes with SHOW DATANODES, and bind parameters themselves.
EARLIER_JAVA = ("-Dsession.version=2.0.7", "-Djdbc.version=2.0.5")
REGISTRY_JAVA = ("--update-snapshots", "-Dsession.version=[2.0.12,)", "-Djdbc.version=[2.0.12,)")
REFUSAL = re.compile(r"403 Forbidden|Forbidden \(403\)|HTTP error 403")  # as Go, Maven and pip report it
GO_MODULE = "github.com/apache/iotdb-client-go/v2"
ONLY_IF_NAMED = ("superset", "pgadmin", "registry-java", "registry-go", "registry-python")
ADD_OPENS = "--add-opens=java.base/java.nio=ALL-UNNAMED"  # the clients' Thrift needs it since Java 17


class MissingToolError(Exception):
    """A tool that the target needs is not installed."""


class RegistryRefusedError(RuntimeError):
    """A registry has denied access to a package."""


def require_tools(*tools: str) -> None:
    for tool in tools:
        if shutil.which(tool) is None:
            raise MissingToolError(f"no {tool} here")


def build(command: list[str], directory: Path) -> str:
    """Run a build command and return its output. Raises RuntimeError if it fails."""
    process = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=BUILD_S_MAX, check=False)
    if process.returncode != 0:
        output = (process.stdout + process.stderr).strip()
        failure = RegistryRefusedError if REFUSAL.search(output) else RuntimeError
        raise failure(f"{command[0]} failed: {output[-2_000:]}")
    return process.stdout.strip()


def java_command(sources: str, name: str, scratch: Path, options: Sequence[str] = ()) -> list[str]:
    require_tools("java", "javac", "mvn")
    classes = scratch / "java"
    path = scratch / "classpath"
    goals = ["compile", "dependency:build-classpath", f"-Dmdep.outputFile={path}", f"-Dinto={classes}"]
    build(["mvn", "-q", "-B", *options, *goals], HERE / sources)
    classpath = f"{classes / 'classes'}{os.pathsep}{path.read_text().strip()}"
    return ["java", ADD_OPENS, "-cp", classpath, name]


def go_command(sources: str | Path, scratch: Path) -> list[str]:
    require_tools("go")
    build(["go", "build", "-o", str(scratch / "clients"), "."], HERE / sources)
    return [str(scratch / "clients")]


def node_command(script: str, scratch: Path) -> list[str]:
    require_tools("node", "npm")
    shutil.copytree(HERE / "postgres_node", scratch / "node")
    build(["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"], scratch / "node")
    return ["node", str(scratch / "node" / script)]


def application_command(name: str, script: str, scratch: Path) -> list[str]:
    """Install an application, unless a variable such as SUPERSET_PYTHON names an interpreter that has it."""
    if (python := os.environ.get(f"{name.upper()}_PYTHON")) is None:
        python = str(scratch / "venv" / "bin" / "python")
        build([sys.executable, "-m", "venv", "venv"], scratch)
        build([python, "-m", "pip", "install", "--no-compile", "-r", f"requirements/{name}.txt"], ROOT)
    return [python, str(HERE / script), str(scratch)]


def run_java(sources: str, name: str, parts: list[str], cluster: Processes, scratch: Path) -> dict[str, Any]:
    return run([*java_command(sources, name, scratch), HOST, ports(cluster), *parts], cluster)


def run_java_programs(
    names: Sequence[str], options: Sequence[str], cluster: Processes, scratch: Path
) -> dict[str, Any]:
    """Build the programs of the 2.0 clients with these Maven options, and run them."""
    *java, _ = java_command("newest_java", "", scratch, options)
    outcomes = {name: run([*java, name, HOST, ports(cluster)], cluster) for name in names}
    return {
        "ok": all(outcome["ok"] for outcome in outcomes.values()),
        "versions": re.findall(r"(iotdb-(?:session|jdbc)-[^/]+)\.jar", java[-1]),
        "said": {name: outcome["said"] for name, outcome in outcomes.items()},
    }


def run_across_networks(cluster: Processes, scratch: Path) -> dict[str, Any]:
    require_tools("ip", "unshare", "socat")
    if os.geteuid() != 0:
        raise MissingToolError("network namespaces need root")
    versions = {"newest": (), "earlier": EARLIER_JAVA}
    classpaths = [java_command("newest_java", "", scratch / name, options)[-2] for name, options in versions.items()]
    program = [sys.executable, "-m", "tests.clients.across_networks"]
    outcomes = {layout: run([*program, layout, *classpaths], cluster) for layout in ("subnet", "loopback")}
    return {
        "ok": all(outcome["ok"] for outcome in outcomes.values()),
        "said": {layout: outcome["said"] for layout, outcome in outcomes.items()},
    }


def run_registry_go(cluster: Processes, scratch: Path) -> dict[str, Any]:
    require_tools("go")
    sources = scratch / "sources"
    shutil.copytree(HERE / "newest_go", sources)
    newest = build(["go", "list", "-m", "-f", "{{.Path}}@{{.Version}}", f"{GO_MODULE}@latest"], sources)
    build(["go", "mod", "edit", f"-require={newest}"], sources)
    build(["go", "list", "-mod=mod", "-deps", "."], sources)  # updates go.sum
    return {**run_go(sources, cluster, scratch), "versions": [newest]}


def run_go(sources: str | Path, cluster: Processes, scratch: Path) -> dict[str, Any]:
    return run([*go_command(sources, scratch), HOST, ports(cluster)], cluster)


def run_postgres_client(prepare: Callable[[Path], list[str]], _cluster: Processes, scratch: Path) -> dict[str, Any]:
    command = prepare(scratch)
    with postgres_node(scratch / "server") as node:
        node.execute(*TABLE_STATEMENTS)
        outcome = run([*command, HOST, str(node.port)], node.cluster)
        complaints = node.cluster.complaints()
    return {"ok": False, "said": complaints[:LINES_SHOWN]} if complaints else outcome


def run_postgres_writer(prepare: Callable[[Path], list[str]], _cluster: Processes, scratch: Path) -> dict[str, Any]:
    """Let a client write the table `written` here and on PostgreSQL, and compare the stored rows."""
    command = prepare(scratch)
    with postgres_node(scratch / "server") as node, reference_database() as (port, url):
        node.execute(f"CREATE TABLE written ({COLUMNS})")
        with psycopg.connect(url) as connection:
            connection.execute(f"CREATE TABLE written ({POSTGRES_COLUMNS}, UNIQUE (time, unit))")
        for server_port in (port, node.port):
            if not (outcome := run([*command, HOST, str(server_port)], node.cluster))["ok"]:
                return outcome
        rows, expected = stored_rows(node.url(), "written"), stored_rows(url, "written")
        problems = [*map(repr, sorted(set(rows) ^ set(expected))), *node.cluster.complaints()]
    if problems or not rows:
        return {"ok": False, "said": problems[:LINES_SHOWN]}
    return {"ok": True, "said": f"{len(rows)} rows equal those of PostgreSQL"}


def run_python(cluster: Processes, scratch: Path) -> dict[str, Any]:
    del scratch
    try:
        import iotdb.Session  # noqa: F401 - only whether it is there
    except ImportError as error:
        raise MissingToolError(f"no stock Python client here: {error}") from None
    return run([sys.executable, "-m", "tests.clients.stock_python", HOST, ports(cluster)], cluster)


def run_newest_python(cluster: Processes, scratch: Path) -> dict[str, Any]:
    del scratch
    return run_python_programs(newest_python(), cluster)


def run_registry_python(cluster: Processes, scratch: Path) -> dict[str, Any]:
    python = str(scratch / "venv" / "bin" / "python")
    build([sys.executable, "-m", "venv", "venv"], scratch)
    installed = build([python, "-m", "pip", "install", "--no-compile", "apache-iotdb"], scratch).splitlines()[-1]
    return {**run_python_programs(python, cluster), "versions": re.findall(r"apache.iotdb-\S+", installed)}


def run_python_programs(python: str, cluster: Processes) -> dict[str, Any]:
    tree = run([python, "-m", "tests.clients.newest_python", HOST, ports(cluster)], cluster)
    return (
        run([python, "-m", "tests.clients.newest_python_tables", HOST, ports(cluster)], cluster) if tree["ok"] else tree
    )


def run_documents(cluster: Processes, scratch: Path) -> dict[str, Any]:
    """Build and run the Java and Go examples of docs/clients.md. `test_newest_python.py` runs the Python ones."""
    require_tools("java", "javac", "mvn", "go")
    errors = []
    for program in programs("java", cluster.ports[0], "docs/clients.md"):
        name = program.text.partition("public class ")[2].split()[0]
        source = scratch / name / "src" / "main" / "java" / f"{name}.java"
        source.parent.mkdir(parents=True)
        source.write_text(program.text)
        shutil.copy(HERE / "newest_java" / "pom.xml", scratch / name)
        path = scratch / f"{name}.path"
        build(["mvn", "-q", "-B", "compile", "dependency:build-classpath", f"-Dmdep.outputFile={path}"], scratch / name)
        classes = f"{scratch / name / 'target' / 'classes'}{os.pathsep}{path.read_text().strip()}"
        errors += differences(program, ["java", "-cp", classes, name])
    for program in programs("go", cluster.ports[0], "docs/clients.md"):
        (scratch / "first").mkdir()
        (scratch / "first" / "main.go").write_text(program.text)
        for file in ("go.mod", "go.sum"):
            shutil.copy(HERE / "newest_go" / file, scratch / "first")
        errors += differences(program, ["go", "run", "."], scratch / "first")
    return {"ok": not errors, "said": errors}


def differences(program: Program, command: list[str], directory: Path = HERE) -> list[str]:
    """Run an example program, and return error lines if it fails or its output differs from the documented one."""
    process = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
    if (process.returncode, process.stdout) == (0, program.expected_output):
        return []
    return [f"{program.location} ended with {process.returncode} and printed:", process.stdout, process.stderr[-2_000:]]


def ports(cluster: Processes) -> str:
    return ",".join(str(port) for port in cluster.ports)


def run(command: list[str], cluster: Processes) -> dict[str, Any]:
    """Run a client program and return its outcome. If it prints "KILL port", kill that node and send a newline."""
    lines: list[str] = []
    killed: list[int] = []
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as program:
        assert program.stdin is not None
        assert program.stdout is not None
        alarm = threading.Timer(RUN_S_MAX, program.kill)
        alarm.start()
        for line in program.stdout:
            lines.append(line.rstrip())
            if line.startswith("KILL "):
                killed.append(cluster.ports.index(int(line.split()[1])) + 1)
                cluster.kill(killed[-1])
                program.stdin.write("\n")
                program.stdin.flush()
        code = program.wait()
        alarm.cancel()
    for number in killed:
        cluster.launch(number)
    if killed:
        cluster.wait()
    if code == 0:
        return {"ok": True, "said": lines[-1] if lines else ""}
    return {"ok": False, "code": code, "said": lines[-LINES_SHOWN:]}


TARGETS: dict[str, Callable[[Processes, Path], dict[str, Any]]] = {
    "java": partial(run_java, "java", "Clients", JAVA_PARTS),
    "go": partial(run_go, "go"),
    "python": run_python,
    "newest-java": partial(run_java_programs, JAVA_PROGRAMS, ()),
    "earlier-java": partial(run_java_programs, ("Newest", "Tables", "Failover"), EARLIER_JAVA),
    "newest-go": partial(run_go, "newest_go"),
    "newest-python": run_newest_python,
    "networks": run_across_networks,
    "documents": run_documents,
    "pgjdbc": partial(run_postgres_client, partial(java_command, "postgres_java", "Postgres")),
    "pgx": partial(run_postgres_client, partial(go_command, "postgres_go")),
    "node-postgres": partial(run_postgres_client, partial(node_command, "main.mjs")),
    "pgjdbc-writes": partial(run_postgres_writer, partial(java_command, "postgres_java", "Writes")),
    "node-postgres-writes": partial(run_postgres_writer, partial(node_command, "writes.mjs")),
    "superset": partial(run_postgres_client, partial(application_command, "superset", "superset_chart.py")),
    "pgadmin": partial(run_postgres_client, partial(application_command, "pgadmin", "pgadmin_browse.py")),
    "registry-java": partial(run_java_programs, JAVA_PROGRAMS, REGISTRY_JAVA),
    "registry-go": run_registry_go,
    "registry-python": run_registry_python,
}


def main() -> int:
    parser = argparse.ArgumentParser(description="stock clients against a cluster of real processes")
    parser.add_argument(
        "targets",
        nargs="*",
        metavar="TARGET",
        help=f"of {', '.join(TARGETS)}; default: all but {', '.join(ONLY_IF_NAMED)}",
    )
    targets = parser.parse_args().targets or [target for target in TARGETS if target not in ONLY_IF_NAMED]
    unknown = [target for target in targets if target not in TARGETS]
    if unknown:
        parser.error(f"no such target: {', '.join(unknown)}")
    all_passed = True
    with (
        tempfile.TemporaryDirectory(prefix="clients-") as name,
        Processes(Path(name) / "cluster", redirect_clients="true") as cluster,
    ):
        for target in targets:
            began = time.monotonic()
            scratch = Path(name) / target
            scratch.mkdir()
            try:
                outcome = TARGETS[target](cluster, scratch)
            except MissingToolError as missing:
                outcome = {"ok": os.environ.get("CI") != "true", "skipped": str(missing)}
            except RegistryRefusedError as refusal:  # only the pinned clients are required
                outcome = {"ok": target.startswith("registry-"), "not_run": str(refusal)}
            except (RuntimeError, subprocess.TimeoutExpired) as error:
                outcome = {"ok": False, "error": str(error)}
            all_passed &= bool(outcome["ok"])
            print(json.dumps({"target": target, **outcome, "seconds": round(time.monotonic() - began, 1)}), flush=True)
        complaints = cluster.complaints()
        if complaints:
            print(json.dumps({"target": "cluster", "ok": False, "said": complaints[:LINES_SHOWN]}), flush=True)
    return 0 if all_passed and not complaints else 1


if __name__ == "__main__":
    sys.exit(main())
