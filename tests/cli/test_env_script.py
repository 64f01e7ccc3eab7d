"""Tests that sbin/env.sh recreates a virtual environment whose creation was interrupted."""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Create a minimal checkout whose lock file lists no packages."""
    for name in ("sbin", "requirements"):
        (tmp_path / name).mkdir()
    shutil.copy(ROOT / "sbin" / "env.sh", tmp_path / "sbin")
    (tmp_path / "requirements" / "server.lock").write_text("# nothing\n")
    return tmp_path


def start(checkout: Path, python: str = sys.executable) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [str(checkout / "sbin" / "env.sh")],
        env={**os.environ, "PYTHON": python, "IOTDB_VENV": ""},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True,
    )  # fmt: skip


def pip_works(checkout: Path) -> bool:
    pip = [str(checkout / ".venv" / "bin" / "python"), "-m", "pip", "--version"]
    return subprocess.run(pip, capture_output=True, check=False).returncode == 0


def test_env_script_recreates_incomplete_virtualenv(checkout: Path) -> None:
    slow = checkout / "python"  # creates the environment without pip, then hangs
    bare = f'{sys.executable} -m venv --without-pip "$3" || exit 1'
    slow.write_text(f'#!/bin/sh\nif [ "$2" = venv ]; then {bare}; sleep 60; fi\nexec {sys.executable} "$@"\n')
    slow.chmod(0o755)
    first = start(checkout, str(slow))
    deadline = time.monotonic() + 60
    while not (checkout / ".venv" / "bin" / "python").exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)
    os.killpg(first.pid, signal.SIGINT)  # Ctrl-C
    first.communicate(timeout=30)
    assert first.returncode
    assert not pip_works(checkout)

    second = start(checkout)
    output, _ = second.communicate(timeout=200)
    assert second.returncode == 0, output
    assert pip_works(checkout)
    third = start(checkout)
    assert third.communicate(timeout=30) == ("", None)


def test_env_script_replaces_the_virtualenv_of_an_older_python(checkout: Path) -> None:
    old = checkout / ".venv" / "bin" / "python"  # has pip, but fails the test of its version
    old.parent.mkdir(parents=True)
    old.write_text('#!/bin/sh\n[ "$1" = -m ]\n')
    old.chmod(0o755)
    refused = start(checkout, str(old))
    assert "older than Python 3.14" in refused.communicate(timeout=30)[0]
    assert refused.returncode == 1

    replacing = start(checkout)
    output, _ = replacing.communicate(timeout=200)
    assert replacing.returncode == 0, output
    assert old.resolve() == Path(sys.executable).resolve()
