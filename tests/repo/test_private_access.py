"""Limits the use of private members in tests and benchmarks, which couples them to implementation details."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# The number of remaining uses. Lower it when some are removed.
PRIVATE_MAX = 51
# Names that start with an underscore but are allowed.
PUBLIC = {
    "_replace": "of named tuples",
    "_asdict": "of named tuples",
    "_fields": "of named tuples",
    "_run": "of asyncio's Handle: tests use it to observe each loop iteration",
    "_callback": "of asyncio's Handle",
    "_getframe": "of sys",
}
# Parsing all files takes seconds. Each use is a private name after a dot, after a quote or in an import.
POSSIBLE_USE = re.compile(
    rf"""(\.(?<!(?<![\w.])self\.)\s*|["']|import (\([^)]*|.*))\b(?!({"|".join(PUBLIC)})\b)_(?!_)"""
)


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__") and name not in PUBLIC


def private_names(node: ast.AST) -> list[str]:
    """Return the private names of other objects that an AST node accesses, imports or patches."""
    match node:
        case ast.Attribute(value=ast.Name(id="self" | "cls")):
            return []
        case ast.Attribute(attr=name):
            return [name] if is_private(name) else []
        case ast.ImportFrom(names=names):
            return [alias.name for alias in names if is_private(alias.name)]
        case ast.Call(func=ast.Attribute(attr="setattr" | "object"), args=[_, ast.Constant(value=str(name)), *_]):
            return [name] if is_private(name) else []
    return []


@pytest.mark.parametrize(
    "code", ["a.self._b", "f()._b", "from a import c, _b", "from a import (\n c,\n _b,\n)", "patch.object(a, '_b')"]
)
def test_each_form_of_a_use_is_found(code: str) -> None:
    assert POSSIBLE_USE.search(code)
    assert [name for node in ast.walk(ast.parse(code)) for name in private_names(node)] == ["_b"]


@pytest.mark.slow
def test_private_member_use_in_tests_stays_within_limit() -> None:
    uses = []
    for path in [*ROOT.glob("tests/**/*.py"), *ROOT.glob("bench/**/*.py")]:
        if path.is_relative_to(ROOT / "tests/simulator"):  # it implements an event loop, with the internals of asyncio
            continue
        if not POSSIBLE_USE.search(source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            uses += [f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 0)} {name}" for name in private_names(node)]
    assert len(uses) <= PRIVATE_MAX, "\n".join([*sorted(uses), f"{len(uses)} uses, {PRIVATE_MAX} may be"])


def test_raft_core_is_not_accessed_outside_raft_package() -> None:
    """No product code outside the `raft` package accesses `RawNode.core`.

    `RawNode.core` is public only so that tests can create invalid states.
    """
    offenders = []
    for path in ROOT.glob("iotdb_cluster/**/*.py"):
        if path.parent.name != "raft" and re.search(r"\bcore\b", path.read_text()):
            offenders += [path for node in ast.walk(ast.parse(path.read_text())) if getattr(node, "attr", "") == "core"]
    assert not offenders
