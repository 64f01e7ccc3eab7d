"""Client versions are described in `dialects`; all other code reads named fields of the session's record."""

import re
from dataclasses import fields
from pathlib import Path

import pytest

from iotdb_cluster.dialects import CURRENT_DIALECT

PACKAGE = Path(__file__).parents[2] / "iotdb_cluster"
SOURCES = {path.relative_to(PACKAGE).as_posix(): path.read_text() for path in PACKAGE.rglob("*.py")}
FILES_MAX = 6
_COMPARED = r"(?:is|is\ not|==|!=|<=?|>=?|in)"
_VERSION_CHECK = re.compile(
    rf"""(?<!["\w])\w*(?:V|_)(?:0_1[23]|1_0)\b(?!")  # V0_12 or cast_0_13, but not a stored or transmitted string
    | \b(?:Release|DIALECTS\[)[.\d]
    | \ {_COMPARED}\ \(?(?:CURRENT|DEFAULT)_DIALECT\b(?!\.)
    | \b(?:CURRENT|DEFAULT)_DIALECT\ {_COMPARED}\ (?!\w+\ for)
    | dialect\.(?:name|login_name|server_version)\ {_COMPARED}\s
    """,
    re.VERBOSE,
)


def mentions_a_version(source: str) -> bool:
    return _VERSION_CHECK.search(source) is not None


@pytest.mark.parametrize(
    "code",
    [
        "if dialect is V0_13:",
        "dialects.V1_0",
        "def cast_0_13():",
        "session.dialect is not CURRENT_DIALECT",
        "DEFAULT_DIALECT == dialect",
        'dialect.name >= "1.0"',
        "DIALECTS[0]",
    ],
)
def test_lint_pattern_detects_client_version_checks(code: str) -> None:
    assert mentions_a_version(code)


def test_only_the_dialects_package_mentions_a_client_version() -> None:
    files = sorted(name for name, source in SOURCES.items() if mentions_a_version(source))
    assert [name for name in files if not name.startswith("dialects/")] == [], "add a field to Dialect instead"
    assert len(files) <= FILES_MAX, files


def test_no_dialect_field_is_unused() -> None:
    attributes = set(re.findall(r"\.(\w+)", "".join(SOURCES.values())))
    records = (CURRENT_DIALECT, CURRENT_DIALECT.grammar, CURRENT_DIALECT.query, CURRENT_DIALECT.status)
    assert {field.name for record in records for field in fields(record)} - attributes == set()
