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

pytestmark = pytest.mark.slow(seconds=66)

ROOT = Path(__file__).parents[2]
SOURCE = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "iotdb_cluster", "thrift")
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
def test_the_installed_package_does_its_job(tmp_path: Path) -> None:
    variables = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "IOTDB"))}
    away = tmp_path / "away"
    away.mkdir()

    def run(*words: object) -> str:
        made = subprocess.run(
            list(map(str, words)), cwd=away, env=variables, capture_output=True, text=True, timeout=600, check=False
        )
        assert made.returncode == 0, f"{words}\n{made.stdout}\n{made.stderr}"
        return made.stdout

    source = tmp_path / "source"
    source.mkdir()
    for name in SOURCE:
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, source / name)
    run(sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", tmp_path, source)
    (wheel,) = tmp_path.glob("*.whl")
    kept = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "iotdb_cluster").rglob("*.[!p]*")
        if path.parent.name != "__pycache__" and path.is_file()
    }
    kept |= {f"iotdb_cluster/thrift/{path.name}" for path in (ROOT / "thrift").glob("*.thrift")}
    assert kept <= set(zipfile.ZipFile(wheel).namelist())  # data files: grammars, IDL files, web pages
    venv.create(tmp_path / "env", with_pip=True)
    python, iotdb = tmp_path / "env" / "bin" / "python", tmp_path / "env" / "bin" / "iotdb"
    run(python, "-m", "pip", "install", "-q", "--no-compile", wheel)
    run(python, "-m", "pip", "install", "-q", "--no-compile", "-r", ROOT / "requirements" / "newest-client.txt")

    (away / "numpy.py").write_text("raise SystemExit('of the current directory')\n")
    began, offset = time.monotonic(), processes.free_offset()
    assert run(iotdb, "--version") == f"iotdb-cluster {iotdb_cluster.__version__}\n"
    try:
        said = run(iotdb, "start", "--port-offset", offset)
        assert "1 of 1 nodes started" in said
        assert f"{iotdb} sql --port {55_560 + offset}" in said
        assert "sbin/" not in said
        assert run(python, "-P", "-c", CLIENT, 55_560 + offset) == "2000 2.0\n"
        (away / "sensors.csv").write_text("time,level\n2026-12-01 00:00,1\n2026-12-01 00:30,4\n2026-12-01 01:00,7\n")
        assert "3 rows: 3 points" in run(iotdb, "import", "sensors.csv", "-p", 55_560 + offset, "--zone", "UTC")
        assert run(iotdb, "cli", "-p", 55_560 + offset, "-format", "csv", "-disableISO8601", "-e", WINDOWS) == (
            f"Time,avg(root.sensors.level)\n{DAY_MS},2.5\n{DAY_MS + 3_600_000},7.0\n"
        )
    finally:
        assert "1 node stopped" in run(iotdb, "stop")
    seconds = time.monotonic() - began
    print(f"the main job: {seconds:.1f} s")
    assert seconds < 60
    assert sorted(path.name for path in away.iterdir()) == ["iotdb-data", "numpy.py", "sensors.csv"]
