"""The tiers select the tests that `tests/tiers.toml` and the mutants name, and `make ci` stays within its time."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.run import PYTEST, load_mutants
from tests.support import tiers
from tests.support.durations import RECORDED, ROOT, Duration, merge, read_durations, write_durations

CI_SECONDS_MAX = 3_000  # reference seconds, which three workers share
CONFTEST = """
from pathlib import Path
from types import SimpleNamespace
from tests.support import tiers
tiers.RECORDED, tiers.MEASURED = Path("durations.txt"), Path("measured")
tiers.load_samples = lambda: {"tests/test_listed.py": ["2 of test_sweep", "test_seed[2]"]}
suite = "python", "-m", "pytest", "tests/test_listed.py", "-k", "mutant or nothing"
tiers.load_mutants = lambda: [SimpleNamespace(ci_suite=suite)]
def pytest_addoption(parser): parser.addoption("--tier")
def pytest_configure(config): config.pluginmanager.register(tiers.Tiers())
"""
FILES = {
    "test_cheap.py": "def test_cheap(): pass",
    "test_costly.py": "import sys\nassert '--tier=test' not in sys.argv\ndef test_costly(): pass",
    "test_new.py": "import pytest\ndef test_new(): pass\n@pytest.mark.slow\ndef test_new_slow(): pass",
    "test_listed.py": """
import pytest
pytestmark = pytest.mark.slow
@pytest.mark.parametrize("case", range(5))
def test_sweep(case): pass
@pytest.mark.parametrize("seed", [1, 2])
def test_seed(seed): pass
def test_mutant(): pass
def test_other(): assert False
""",
}


def test_tiers_divide_the_tests_and_their_measurements_are_merged(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers = slow")
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "tests").mkdir()
    for name, text in FILES.items():
        (tmp_path / "tests" / name).write_text(text)
    recorded = tmp_path / "durations.txt"
    costly = Duration("tests/test_costly.py", "quick", 1, tiers.TEST_SECONDS_MAX)
    write_durations(recorded, [Duration("tests/test_cheap.py", "quick", 1, 1), costly, costly._replace(file="gone.py")])

    def run(tier: str, *options: str) -> list[str]:
        command = [sys.executable, "-m", "pytest", "-rA", f"--tier={tier}", *options]
        variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        ).stdout
        return sorted(re.findall(r"^(?:PASSED|FAILED) \S+::test_(\S+)", output, re.MULTILINE))

    assert run("test") == ["cheap", "new"]
    ci = run("ci", "-p", "xdist.plugin", "-n", "1")
    assert ci[:4] == ["costly", "mutant", "new_slow", "seed[2]"]
    assert run("full", "-k", "other") == ["other"]
    with pytest.raises(SystemExit, match="have not been measured: full"):
        merge(tmp_path / "measured", recorded)
    full = run("full")
    assert full[:2] == ["other", "seed[1]"]
    assert len(ci[4:]) == 2
    assert sorted(ci[4:] + full[2:]) == [f"sweep[{case}]" for case in range(5)]

    merge(tmp_path / "measured", recorded)
    assert [(Path(file).stem, part, tests) for file, part, tests, _ in read_durations(recorded)] == [
        ("test_cheap", "quick", 1),
        ("test_costly", "quick", 1),
        ("test_listed", "rest", 5),
        ("test_listed", "sampled", 4),
        ("test_new", "quick", 1),
        ("test_new", "sampled", 1),
    ]


def test_every_directory_has_a_file_in_the_first_tier() -> None:
    durations = [
        Duration("tests/a/test_many.py", "quick", 1_000, tiers.TEST_SECONDS_MAX - 30),
        Duration("tests/a/test_few.py", "quick", 10, 20),
        Duration("tests/b/test_better.py", "quick", 1, 20),
        Duration("tests/b/test_worse.py", "quick", 1, 21),
        Duration(tiers.SMOKE_TEST, "quick", 1, 60),
    ]
    assert tiers.files_beyond_the_first_tier(durations) == {"tests/a/test_few.py", "tests/b/test_worse.py"}


@pytest.mark.slow  # the first tier does not collect all files
def test_every_sample_and_every_mutant_selects_a_test(pytestconfig: pytest.Config) -> None:
    """The names of tests are only known in a run of the whole suite, such as that of a tier."""
    samples = tiers.load_samples()
    offenders = [f"tiers.toml lists {file}, which does not exist" for file in samples if not (ROOT / file).exists()]
    if tiers.is_whole_suite(pytestconfig):
        files = pytestconfig.stash[tiers.COLLECTED]
        for file, entries in samples.items():
            slow = [item for item in files.get(file, ()) if item.get_closest_marker("slow")]
            offenders += [
                f"tiers.toml: {file} has no slow test for {entry!r}"
                for entry in entries or ["each"]
                if not tiers.sampled_by(entry, slow)
            ]
        offenders += [
            f"{mutant.path.name} names no test that a tier collects"
            for mutant in load_mutants()
            if mutant.ci_suite[: len(PYTEST)] == PYTEST and not tiers.named_by(mutant.ci_suite, files)
        ]
    assert not offenders, "\n".join(offenders)


def test_the_recorded_time_of_ci_is_within_its_limit() -> None:
    seconds = sum(duration.seconds for duration in read_durations(RECORDED) if duration.part != "rest")
    assert seconds <= CI_SECONDS_MAX, "select fewer slow tests in tests/tiers.toml, and renew the durations"


def test_slow_markers_have_no_arguments() -> None:
    marked = [path for path in (ROOT / "tests").rglob("*.py") if re.search(r"slow\(seconds=", path.read_text())]
    assert not marked, "write `pytest.mark.slow`; `make durations` records how long tests take"
