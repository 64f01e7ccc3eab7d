"""Certificates for tests, made with the commands of docs/security.md."""

import re
import subprocess
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "security.md"


def make_authority(directory: Path, days: int = 3650) -> Path:
    """Create a certificate authority and return the path of its certificate."""
    directory.mkdir(exist_ok=True)
    _run(_commands()[0].replace("-days 3650", f"-days {days}"), directory)
    return directory / "ca.pem"


def make_certificate(directory: Path, names: str = "DNS:localhost,IP:127.0.0.1", days: int = 365) -> dict[str, Path]:
    """Create a certificate signed by the authority in `directory`, and return the paths of it and its key."""
    for command in _commands()[1:]:
        _run(
            re.sub(r"subjectAltName=\S+", f"subjectAltName={names}", command).replace("-days 365", f"-days {days}"),
            directory,
        )
    return {"certificate": directory / "node.pem", "key": directory / "node.key"}


def _commands() -> list[str]:
    commands = [line for line in PAGE.read_text().replace("\\\n", "").splitlines() if line.startswith("openssl ")]
    assert len(commands) == 3
    return commands


def _run(command: str, directory: Path) -> None:
    subprocess.run(command, shell=True, cwd=directory, check=True, capture_output=True)
