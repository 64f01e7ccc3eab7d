"""The options that import suggests can be pasted into a shell, whatever the headers and cells are."""

import csv
import io
import re
import subprocess
from collections.abc import Callable

import pytest

from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.offline_import import ImportedData

NAMES = ["o'clock $(echo x)", 'say "a" `echo b`', "a'; echo c; '", "back\\slash $HOME", "x & y | z"]
DAYS = [f"2025-03-{day:02}T00:00Z" for day in range(1, 10)]


def suggested_words(load: Callable[..., ImportedData], rows: list[list[str]], pattern: str) -> list[str]:
    """Return the arguments that a real shell makes of the part of the error that the pattern captures."""
    csv.writer(content := io.StringIO()).writerows(rows)
    with pytest.raises(DataFileError) as error:
        load(content.getvalue(), quoting="standard")
    suggestion = re.search(pattern, str(error.value))
    assert suggestion, error.value
    command = ["sh", "-c", f"printf '%s\\n' {suggestion[1]}"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.parametrize("name", NAMES)
def test_a_shell_passes_each_name_on_unchanged(name: str, load: Callable[..., ImportedData]) -> None:
    rounded = [["time", f"{name} id"], [DAYS[0], "9007199254740995"], [DAYS[1], "0.5"]]
    assert suggested_words(load, rounded, "use (.*) to keep all") == ["--type", f"{name} id=TEXT"]

    stray = [["time", name], *([day, "1.5"] for day in DAYS[1:]), [DAYS[0], name]]
    assert suggested_words(load, stray, "use (.*) to treat") == ["--null", name]
    assert suggested_words(load, stray, "empty, or (.*) to store") == ["--type", f"{name}=TEXT"]

    colliding = [["time", name, "v"], [DAYS[0], "1", "1.5"], [DAYS[0], "2", "2.5"]]
    assert suggested_words(load, colliding, "use (.*), or use") == ["--device-column", name]

    signed = [["time", name], [DAYS[0], "12.5 CR"], [DAYS[1], "3.5 CR"]]
    assert suggested_words(load, signed, "use (.*) to keep it") == ["--type", f"{name}=TEXT"]
