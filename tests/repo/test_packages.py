"""Tests and benchmarks are ordinary packages that use ordinary imports."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("bench", "tests")
SOURCES = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
BENCH_IMPORT = re.compile(r"^ *(?:from|import) (bench\b[\w.]*)", re.MULTILINE)
# Tests outside tests/benchmarks that run a benchmark, or the code of one, as their subject
BENCHMARK_RUNNERS = {
    "tests/cluster/replicas/test_catch_up.py": "bench.cluster",
    "tests/repo/test_figures.py": "bench.figures",
    "tests/server/http/test_link_processes.py": "bench.soak",
}
PATH_FUNCTIONS = {"SourceFileLoader", "addsitedir", "run_path", "spec_from_file_location", "syspath_prepend"}
# Parsing all files takes seconds. Each form that `imports_by_path` detects has one of these.
SUSPECT_WORDS = re.compile("|".join([r"\bsys\W+(path|import)\b", *sorted(PATH_FUNCTIONS)]))


def imports_by_path(node: ast.AST) -> bool:
    """Return whether the node uses `sys.path`, or a function that extends it or loads a module from a file."""
    match node:
        case ast.Attribute(value=ast.Name(id="sys"), attr="path"):
            return True
        case ast.ImportFrom(module="sys", names=names):
            return any(alias.name == "path" for alias in names)
        case ast.Attribute(attr=name) | ast.alias(name=name):
            return name in PATH_FUNCTIONS
    return False


@pytest.mark.parametrize(
    "code", ["sys.path[:0] = ['.']", "from sys import path", "runpy.run_path('a.py')", "from site import addsitedir"]
)
def test_lint_detects_imports_by_file_path(code: str) -> None:
    assert SUSPECT_WORDS.search(code)
    assert any(map(imports_by_path, ast.walk(ast.parse(code))))


@pytest.mark.slow
def test_no_module_edits_sys_path_or_loads_by_path() -> None:
    offenders = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in SOURCES
        if SUSPECT_WORDS.search(source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if imports_by_path(node)
    ]
    assert not offenders, "use an absolute import, and run scripts with `python -m`:\n" + "\n".join(offenders)


def test_every_directory_with_modules_is_a_package() -> None:
    """Every directory with test or benchmark modules is a package.

    Without `__init__.py`, pytest adds the directory to `sys.path`, and test files of the same name collide.
    """
    directories = {directory for path in SOURCES for directory in path.relative_to(ROOT).parents[:-1]}
    offenders = sorted(str(directory) for directory in directories if not (ROOT / directory / "__init__.py").exists())
    assert not offenders, "add an __init__.py to:\n" + "\n".join(offenders)


def test_tests_and_benchmarks_share_code_only_through_the_harness() -> None:
    offenders = []
    for path in SOURCES:
        name = path.relative_to(ROOT)
        if name.is_relative_to("tests/benchmarks"):
            continue
        allowed = {"bench.harness", ".".join(name.parts[:2]), BENCHMARK_RUNNERS.get(str(name))}
        modules = BENCH_IMPORT.findall(path.read_text())
        offenders += [f"{name}: {module}" for module in modules if ".".join(module.split(".")[:2]) not in allowed]
    assert not offenders, "move what these import to bench/harness:\n" + "\n".join(offenders)
