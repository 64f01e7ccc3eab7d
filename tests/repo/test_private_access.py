"""Limits the use of private members in tests and benchmarks, which couples them to implementation details."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
# The number of remaining uses. Lower it when some are removed.
PRIVATE_MAX = 51
# Names that start with an underscore but are allowed.
PUBLIC = {
    "_replace": "of named tuples",
    "_run": "of asyncio's Handle: tests use it to observe each loop iteration",
    "_callback": "of asyncio's Handle",
    "_getframe": "of sys",
}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__") and name not in PUBLIC


def used(node: ast.AST) -> list[str]:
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


def test_tests_reach_no_further_into_the_product() -> None:
    found = []
    for path in [*ROOT.glob("tests/**/*.py"), *ROOT.glob("bench/**/*.py")]:
        for node in ast.walk(ast.parse(path.read_text())):
            found += [f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 0)} {name}" for name in used(node)]
    assert len(found) <= PRIVATE_MAX, "\n".join([*sorted(found), f"{len(found)} uses, {PRIVATE_MAX} may be"])


def test_only_tests_reach_into_a_replica() -> None:
    """`RawNode.core` is public only so that tests can create invalid states."""
    wrong = []
    for path in ROOT.glob("iotdb_cluster/**/*.py"):
        if path.parent.name != "raft" and re.search(r"\bcore\b", path.read_text()):
            wrong += [path for node in ast.walk(ast.parse(path.read_text())) if getattr(node, "attr", "") == "core"]
    assert not wrong
