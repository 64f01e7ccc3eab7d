"""CI fails a test that is skipped elsewhere."""

import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest
def test_call(): pytest.skip("no tool")
@pytest.mark.skipif(True, reason="no tool")
def test_marker(): ...
@pytest.mark.xfail
def test_known_fault(): raise ValueError
@pytest.mark.kernel_feature
def test_kernel(): pytest.skip("no IPv6")
"""


@pytest.mark.parametrize(
    ("ci", "summary"), [("", "4 skipped, 1 xfailed"), ("true", "1 failed, 1 skipped, 1 xfailed, 2 errors")]
)
def test_skipped_tests_fail_only_in_ci(tmp_path: Path, ci: str, summary: str) -> None:
    (tmp_path / "conftest.py").write_text((Path(__file__).parents[1] / "support/required_tools.py").read_text())
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_package')")
    command = [sys.executable, "-m", "pytest", "-o", "markers=kernel_feature", "--continue-on-collection-errors"]
    variables = {"CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    assert summary in subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True).stdout
