"""The list of slow tests is current."""

from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_every_listed_test_exists() -> None:
    paths = {path.name: path for path in TESTS.rglob("test_*.py")}
    lines = [line for line in (TESTS / "slow_tests.txt").read_text().splitlines() if not line.startswith("#")]
    missing = []
    for line in lines:
        file, _, function = line.split()[1].partition("::")
        if file not in paths or f"def {function}" not in paths[file].read_text():
            missing.append(line)
    assert not missing, "rename or remove these lines of tests/slow_tests.txt"
