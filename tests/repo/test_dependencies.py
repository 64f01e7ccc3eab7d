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


def locked_versions(lock: str) -> dict[str, str]:
    return dict(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "requirements" / lock).read_text(), re.MULTILINE))


@pytest.mark.parametrize(("version", "allowed"), [("3.13.0", False), ("3.14.3", False), ("3.14.4", True)])
def test_aiohttp_releases_without_connection_and_body_limits_are_excluded(version: str, allowed: bool) -> None:
    assert DECLARED[canonicalize_name("aiohttp")].contains(version) is allowed


@pytest.mark.parametrize("lock", ["server.lock", "dev.lock"])
def test_every_dependency_is_locked_within_its_bounds(lock: str) -> None:
    pins = locked_versions(lock)
    assert [name for name, bounds in DECLARED.items() if name not in pins or not bounds.contains(pins[name])] == []


@pytest.mark.parametrize("lock", ["server.lock", "dev.lock"])
@pytest.mark.parametrize("name", ["duckdb", "sqlglot"])
def test_packages_whose_internals_we_use_are_limited_to_the_locked_minor_release(name: str, lock: str) -> None:
    major, minor, _ = locked_versions(lock)[name].split(".")
    bounds = {bound.operator: bound.version for bound in DECLARED[canonicalize_name(name)]}
    assert bounds["<"] == f"{major}.{int(minor) + 1}"
    assert bounds[">="].split(".")[:2] == [major, minor]
