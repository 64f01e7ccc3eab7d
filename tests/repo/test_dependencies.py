"""The declared dependency bounds and the lock files agree."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
DECLARED = {
    canonicalize_name(requirement.name): requirement.specifier
    for requirement in map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
}


@pytest.mark.parametrize(("version", "allowed"), [("3.13.0", False), ("3.14.3", False), ("3.14.4", True)])
def test_aiohttp_releases_without_connection_and_body_limits_are_excluded(version: str, allowed: bool) -> None:
    assert DECLARED[canonicalize_name("aiohttp")].contains(version) is allowed


@pytest.mark.parametrize("lock", ["server.lock", "dev.lock"])
def test_every_dependency_is_locked_within_its_bounds(lock: str) -> None:
    pins = dict(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "requirements" / lock).read_text(), re.MULTILINE))
    assert [name for name, bounds in DECLARED.items() if name not in pins or not bounds.contains(pins[name])] == []
