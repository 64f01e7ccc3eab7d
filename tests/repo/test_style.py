"""Style checks that ruff does not cover: function length, docstrings, leftover markers and document titles."""

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from iotdb_cluster.cli.documents import generated_files
from iotdb_cluster.cli.nodetool.commands import main as nodetool

ROOT = Path(__file__).parents[2]
PYTHON = sorted(ROOT.glob("iotdb_cluster/**/*.py"))
FUNCTION_LINES_MAX = 70


def tracked() -> list[Path]:
    names = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return [ROOT / name for name in names.split("\n") if name]


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all nested statements and exception handlers. Skipping expressions is much faster than `ast.walk`."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def function_lengths(source: str, tree: ast.Module) -> Iterator[tuple[ast.FunctionDef | ast.AsyncFunctionDef, int]]:
    """Yield each function with its number of lines, without those that are blank or begin with `#`."""
    is_counted = [line.lstrip()[:1] not in ("", "#") for line in source.split("\n")]
    for node in statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node, sum(is_counted[node.lineno - 1 : node.end_lineno])


def test_blank_lines_and_comments_do_not_lengthen_a_function() -> None:
    source = "def one():\n    value = 1  # counted\n\n    # not counted\n    return value\nother = 2\n"
    assert [(node.name, lines) for node, lines in function_lengths(source, ast.parse(source))] == [("one", 3)]


def style_offenses(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    for function, lines in function_lengths(source, tree):
        if lines > FUNCTION_LINES_MAX:
            yield f"{function.lineno}: {function.name} has {lines} lines"
    if tree.body and not ast.get_docstring(tree):
        yield "1: the module has no docstring"
    for node in statements(tree):
        if isinstance(node, ast.Assert):
            yield f"{node.lineno}: use errors.check, which stays on"
        is_bare_except = isinstance(node, ast.ExceptHandler) and node.type is None
        if is_bare_except and all(isinstance(item, ast.Pass) for item in node.body):
            yield f"{node.lineno}: this swallows every exception"


@pytest.mark.slow
def test_modules_have_docstrings_short_functions_and_no_assert_statements() -> None:
    offenders = [f"{path.relative_to(ROOT)}:{text}" for path in PYTHON for text in style_offenses(path.read_text())]
    assert not offenders, "\n".join(offenders)


def test_messages_spell_commands_as_an_installed_package_has_them() -> None:
    names = "|".join(nodetool.commands.keys() - {"help"})  # the tool's own usage texts name it alone
    command = re.compile(rf"(add-node|remove-node|nodetool)\.sh|(?<!iotdb )nodetool ({names})\b")
    offenders = [
        f"{path.relative_to(ROOT)}: {text}"
        for path in PYTHON
        if path.name not in ("command_names.py", "meta_errors.py") and path.parent.name != "meta"  # see meta_errors.py
        for text in re.findall(r'(?s)""".*?"""|"([^"\n]*)"', path.read_text())
        if command.search(text)
    ]
    assert not offenders, "\n".join(offenders)


def test_documents_have_one_title() -> None:
    offenders = []
    for path in ROOT.glob("docs/**/*.md"):
        inside, titles = False, 0
        for line in path.read_text().splitlines():
            inside ^= line.startswith("```")
            titles += not inside and line.startswith("# ")
        if titles != 1:
            offenders.append(f"{path} has {titles} titles")
    assert not offenders, "\n".join(offenders)


def test_no_unfinished_work_markers_remain() -> None:
    offenders = []
    marks = ["TO" + "DO", "FIX" + "ME"]
    for path in tracked():
        if path.suffix in {".py", ".md", ".sh", ".lark", ".thrift"} and path.exists():
            text = path.read_text()
            offenders += [f"{path}: {mark}" for mark in marks if mark in text]
    assert not offenders, "\n".join(offenders)


def test_names_exported_by_packages_are_defined() -> None:
    offenders = []
    for path in ROOT.glob("iotdb_cluster/*/__init__.py"):
        names = set()
        exported: list[str] = []
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.ImportFrom):
                names |= {alias.asname or alias.name for alias in node.names}
            elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
                exported = ast.literal_eval(node.value)
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                names.add(node.name)
        offenders += [f"{path}: {name}" for name in exported if name not in names | {"__version__"}]
    assert not offenders, "\n".join(offenders)


def test_generated_documents_are_current() -> None:
    outdated = [str(path) for path, text in generated_files().items() if path.read_text() != text]
    assert not outdated, f"run python -m iotdb_cluster.cli.documents: {outdated}"


def test_rules_do_not_read_the_templates_of_expressions() -> None:
    """A rule must match the classes of `expressions/nodes.py`, so that the spelling of SQL cannot change a plan."""
    package = ROOT / "iotdb_cluster" / "table_sql"
    readers = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if re.search(r"\.template\b|\bHOLE\b", path.read_text())
    }
    assert readers == {"expressions/tree.py", "expressions/nodes.py", "generate/expressions.py"}
