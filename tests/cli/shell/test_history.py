"""The shell's history is for its owner only, and has no password, however a statement is mistyped."""

import random
import string
from pathlib import Path

import pytest

from iotdb_cluster.cli.shell.history import ShellHistory, may_be_saved

WITH_PASSWORD = [
    "ALTER USER anna SET PASSWORD 'fern-77'",
    "create /* new */ user bert 'fern-77'",
    "CREATE LINK up FOR DATABASE d TO 'https://center' USER edge PASSWORD 'fern-77'",
    "ALTER RECEIVER team URL 'https://chat/fern-77'",
    "SET CONFIGURATION 'key_store_password'='fern-77'",
    "SELECT * FROM logins WHERE secret = 'isk1_fern77'",
]


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("IOTDB_HISTORY", str(tmp_path / "history"))
    return tmp_path / "history"


@pytest.mark.parametrize("statement", WITH_PASSWORD[:-1])
def test_no_typing_error_saves_a_password(statement: str) -> None:
    generator = random.Random(statement)
    for _ in range(300):
        characters = list(statement)
        for _ in range(generator.randint(1, 8)):
            characters[generator.randrange(len(characters))] = generator.choice(["", *string.ascii_lowercase])
        for before in ("", "SELECT 1; ", "SHOW USERS\n"):
            assert not may_be_saved(before + "".join(characters), has_succeeded=False)


def test_the_file_has_what_is_safe(path: Path) -> None:
    history = ShellHistory()
    for statement in WITH_PASSWORD:
        history.save(statement, has_succeeded=True)
    history.save("fern-77", has_succeeded=False)
    history.save("DROP TABLE old", has_succeeded=True)
    history.save("SELECT kww FROM m WHERE site = 'a';", has_succeeded=False)
    assert list(ShellHistory().load_history_strings()) == ["SELECT kww FROM m WHERE site = 'a';", "DROP TABLE old"]
    assert path.stat().st_mode & 0o777 == 0o600


def test_an_existing_file_becomes_private_at_the_start(path: Path) -> None:
    path.write_text("+SHOW DATABASES\n")
    path.chmod(0o664)
    assert list(ShellHistory().load_history_strings()) == ["SHOW DATABASES"]
    assert path.stat().st_mode & 0o777 == 0o600


def test_the_shell_works_without_a_file(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path.mkdir()
    history = ShellHistory()
    history.save("SHOW DATABASES", has_succeeded=True)
    assert list(history.load_history_strings()) == []
    assert capsys.readouterr().err.count("The history is not saved") == 1
