"""Builds the wheel, installs it into a new environment, and uses it outside the source tree."""

import os
import shutil
import subprocess
import sys
import time
import venv
import zipfile
from pathlib import Path

import pytest

import iotdb_cluster
from tests.support import processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SOURCE = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "NOTICE")
SOURCE += ("iotdb_cluster", "thrift", "docs", "conf", "deploy")
CLIENT = """
import sys
from iotdb.Session import Session

session = Session("127.0.0.1", int(sys.argv[1]), "root", "root")
session.open(False)
for time in (1000, 2000, 3000):
    session.execute_non_query_statement(f"INSERT INTO root.plant.boiler(time, pressure) VALUES({time}, {time / 1000})")
result = session.execute_query_statement("SELECT pressure FROM root.plant.boiler WHERE time >= 2000 AND time < 3000")
while result.has_next():
    row = result.next()
    print(row.get_timestamp(), row.get_fields()[0].get_string_value())
session.close()
"""
DAY_MS = 1_796_083_200_000  # 2026-12-01
WINDOWS = f"SELECT avg(level) FROM root.sensors GROUP BY ([{DAY_MS}, {DAY_MS + 7_200_000}), 1h)"


@pytest.mark.timeout(900)
def test_installed_wheel_starts_node_imports_and_queries_data(tmp_path: Path) -> None:
    variables = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "IOTDB"))}
    workdir = tmp_path / "away"
    workdir.mkdir()

    def run(*command: object) -> str:
        process = subprocess.run(
            list(map(str, command)),
            cwd=workdir,
            env=variables,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert process.returncode == 0, f"{command}\n{process.stdout}\n{process.stderr}"
        return process.stdout

    source = tmp_path / "source"
    source.mkdir()
    for name in SOURCE:
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, source / name)
    run(sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", tmp_path, source)
    (wheel,) = tmp_path.glob("*.whl")
    data_files = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "iotdb_cluster").rglob("*.[!p]*")
        if path.parent.name != "__pycache__" and path.is_file()
    }
    data_files |= {f"iotdb_cluster/thrift/{path.name}" for path in (ROOT / "thrift").glob("*.thrift")}
    assert data_files <= set(zipfile.ZipFile(wheel).namelist())  # data files: grammars, IDL files, web pages
    venv.create(tmp_path / "env")
    python, iotdb = tmp_path / "env" / "bin" / "python", tmp_path / "env" / "bin" / "iotdb"
    install = sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile"
    run(*install, wheel)
    run(*install, "-r", ROOT / "requirements" / "newest-client.txt")

    assert run(iotdb, "docs", "backup") == (ROOT / "docs/backup.md").read_text()
    run(iotdb, "files", "iotdb.service", "iotdb-engine.properties", "--to", tmp_path / "etc")
    assert (tmp_path / "etc/iotdb.service").read_text() == (ROOT / "deploy/iotdb.service").read_text()

    (workdir / "numpy.py").write_text("raise SystemExit('of the current directory')\n")
    began, offset = time.monotonic(), processes.free_offset()
    assert run(iotdb, "--version") == f"iotdb-cluster {iotdb_cluster.__version__}\n"
    try:
        output = run(iotdb, "start", "--port-offset", offset)
        assert "1 of 1 nodes started" in output
        assert f"{iotdb} sql --port {55_560 + offset}" in output
        assert "sbin/" not in output
        assert run(python, "-P", "-c", CLIENT, 55_560 + offset) == "2000 2.0\n"
        (workdir / "sensors.csv").write_text("time,level\n2026-12-01 00:00,1\n2026-12-01 00:30,4\n2026-12-01 01:00,7\n")
        assert "3 rows: 3 points" in run(iotdb, "import", "sensors.csv", "-p", 55_560 + offset, "--zone", "UTC")
        assert run(iotdb, "cli", "-p", 55_560 + offset, "-format", "csv", "-disableISO8601", "-e", WINDOWS) == (
            f"Time,avg(root.sensors.level)\n{DAY_MS},2.5\n{DAY_MS + 3_600_000},7.0\n"
        )
    finally:
        assert "1 node stopped" in run(iotdb, "stop")
    seconds = time.monotonic() - began
    print(f"the main job: {seconds:.1f} s")
    assert seconds < 60
    assert sorted(path.name for path in workdir.iterdir()) == ["iotdb-data", "numpy.py", "sensors.csv"]
