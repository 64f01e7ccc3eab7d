"""Fetches Apache IoTDB from Maven Central, and builds and runs the benchmark's Java client."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.harness.processes import ROOT
from bench.harness.thrift import RequestFailed

BUILD = ROOT / "build" / "versus"
# IoTDB's dependencies name further repositories, which are not needed.
CENTRAL_ONLY = """<settings><mirrors><mirror>
<id>none</id><mirrorOf>*,!central</mirrorOf><url>file:///nonexistent</url>
</mirror></mirrors></settings>"""
PROJECT = """<project><modelVersion>4.0.0</modelVersion>
<groupId>bench</groupId><artifactId>versus</artifactId><version>1</version><dependencies>{}</dependencies></project>"""
DEPENDENCY = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"


def _fetch(directory: Path, artifacts: Sequence[str]) -> str:
    """Download artifacts (group:name:version) unless an earlier run has, and return their class path."""
    listing = directory / "classpath"
    if not listing.exists() or not all(Path(jar).exists() for jar in listing.read_text().split(":")):
        directory.mkdir(parents=True, exist_ok=True)
        dependencies = "".join(DEPENDENCY.format(*artifact.split(":")) for artifact in artifacts)
        (directory / "pom.xml").write_text(PROJECT.format(dependencies))
        (directory / "settings.xml").write_text(CENTRAL_ONLY)
        goal = ["dependency:build-classpath", f"-Dmdep.outputFile={listing}"]
        subprocess.run(["mvn", "-q", "-B", "-s", "settings.xml", *goal], cwd=directory, check=True)
    return listing.read_text()


def server_classpath(version: str) -> str:
    """Return the class path of an Apache IoTDB server, which is downloaded on first use."""
    artifacts = [f"org.apache.iotdb:iotdb-{name}:{version}" for name in ("server", "confignode")]
    return _fetch(BUILD / version / "server", artifacts)


def client_classpath(version: str) -> str:
    """Return the class path of the client, which is compiled if its sources have changed."""
    directory = BUILD / version / "client"
    jars = _fetch(directory, [f"org.apache.iotdb:iotdb-session:{version}", "org.slf4j:slf4j-nop:2.0.20"])
    sources = list(Path(__file__).parent.glob("*.java"))
    compiled = directory / "Versus.class"
    if not compiled.exists() or any(source.stat().st_mtime > compiled.stat().st_mtime for source in sources):
        subprocess.run(["javac", "-cp", jars, "-d", directory, *sources], check=True)
    return f"{directory}:{jars}"


@contextmanager
def running_client(version: str, *arguments: int) -> Iterator[Callable[[str, int], None]]:
    """Run Versus.java. Yield a function that lets each of its sessions make a number of calls, and waits for them."""
    command = ["java", "-XX:+UseSerialGC", "-cp", client_classpath(version), "Versus", *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def call(name: str, count: int) -> None:
            print(name, count, file=process.stdin, flush=True)
            if process.stdout is None or process.stdout.readline() != "done\n":
                raise RequestFailed(f"{name} failed or had a wrong result; see the client's message above")

        try:
            yield call
        finally:
            process.kill()
