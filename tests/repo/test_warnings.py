"""Checks that warnings.toml lists every warning, and that no warning takes a way around `WarningText`."""

import ast
import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "iotdb_cluster"
LISTED = tomllib.loads(Path(__file__).with_name("warnings.toml").read_text())
MECHANISM = "common/warning_text.py"
NOTICE_ENCODER = "server/postgres/messages.py"
CONSOLE = PACKAGE / "server/http/console/static"
CONSOLE_PRINTER = "query/query.js"  # labels the warnings of the server
REASON_WORDS_MIN = 5
_LABEL = re.compile(r"\b(?:warning|note|notice|caution|attention|beware|caveat)(?::|!)", re.IGNORECASE)
_QUOTED_LABEL = re.compile(rf"[\"'`]{_LABEL.pattern}", re.IGNORECASE)
_WARNING_STYLE = re.compile(r'"[a-z ]*\b(?:warn|banner)\b[a-z ]*"')
_MENTION = re.compile(r"warn|not(?:e|ice)[:!]|caution|attention|beware|caveat|b\"N\"", re.IGNORECASE)
_WARNING_NAME = re.compile(r"(?:\w*_)?(?:warn|warnings?)")
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def _owned_nodes(node: ast.AST, owner: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Yield all nodes but docstrings, each with the name of its function, class or module-level constant."""
    for child in ast.iter_child_nodes(node):
        name = owner
        if isinstance(child, _Definition):
            name = f"{owner}.{child.name}".lstrip(".")
        elif not owner and isinstance(child, ast.Assign | ast.AnnAssign):
            name = ast.unparse(child.targets[0] if isinstance(child, ast.Assign) else child.target)
        if not (isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)):
            yield name, child
            yield from _owned_nodes(child, name)


def _last_name(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def _kind(node: ast.AST) -> str | None:
    """Return the section of the list in which a node needs a reason, if any."""
    match node:
        case ast.Call(func=function) if _last_name(function) == "WarningText":
            return "user"
        case ast.Attribute(value=target, attr="warning" | "warn") if "log" in ast.unparse(target).lower():
            return "log"
        case ast.Attribute(value=ast.Name("logging"), attr="WARNING" | "WARN"):
            return "log"
    return None


def sites(source: str, kind: str) -> Counter[str]:
    """Count a module's warnings of one kind by the function that gives them."""
    return Counter(owner for owner, node in _owned_nodes(ast.parse(source)) if _kind(node) == kind)


def _is_plain_text(name: str, annotation: ast.expr | None) -> bool:
    names = set(map(_last_name, ast.walk(annotation))) if annotation else set()
    return bool(_WARNING_NAME.fullmatch(name)) and "str" in names and "WarningText" not in names


def _bypass(node: ast.AST) -> str | None:
    match node:
        case ast.Constant(str(text)) if label := _LABEL.search(text):
            return f"the label {label[0]!r}: use labeled()"
        case ast.Call(args=[ast.Constant(b"N"), *_], func=function) if _last_name(function) == "message":
            return "a PostgreSQL notice: use messages.warning()"
        case ast.Call(func=ast.Attribute(value=ast.Name("warnings"), attr="warn")):
            return "a Python warning"
        case ast.Call(args=arguments) if "WarningText" in map(_last_name, arguments):
            return "WarningText as an argument: call it where the text is made"
        case ast.alias("WarningText", str()):
            return "another name for WarningText"
        case ast.FunctionDef(name, returns=annotation) | ast.AsyncFunctionDef(name, returns=annotation):
            return f"{name} returns str, not WarningText" if _is_plain_text(name, annotation) else None
        case ast.arg(name, annotation) if _is_plain_text(name, annotation):
            return f"{name} takes str, not WarningText"
        case ast.AnnAssign(target, annotation) if _is_plain_text(_last_name(target), annotation):
            return f"{_last_name(target)} holds str, not WarningText"
    return None


def bypasses(source: str) -> list[str]:
    """Describe each place that could give a warning without `WarningText`."""
    return [f"{owner}: {text}" for owner, node in _owned_nodes(ast.parse(source)) if (text := _bypass(node))]


@cache
def _sources() -> dict[str, str]:
    texts = {path.relative_to(PACKAGE).as_posix(): path.read_text() for path in sorted(PACKAGE.rglob("*.py"))}
    return {module: text for module, text in texts.items() if module != MECHANISM and _MENTION.search(text)}


@pytest.mark.parametrize(
    ("source", "kind", "expected"),
    [
        ("class A:\n def f(self): return WarningText('a'), text.WarningText('b')", "user", {"A.f": 2}),
        ("LATE = WarningText('a')\ndef f(w: WarningText): pass", "user", {"LATE": 1}),
        ("def f():\n logger.warning('a')\n self._log.log(logging.WARNING, 'b')\n plan.warning", "log", {"f": 2}),
    ],
)
def test_the_check_finds_warnings(source: str, kind: str, expected: dict[str, int]) -> None:
    assert sites(source, kind) == expected


@pytest.mark.parametrize(
    "source",
    [
        "print(f'Warning: {x}')",
        "echo('  note: rows are dropped')",
        "message(b'N', body)",
        "warnings.warn('a')",
        "map(WarningText, texts)",
        "cast(WarningText, text)",
        "from a import WarningText as Text",
        "def ttl_warning() -> str: pass",
        "def f(warn: Callable[[str], None]): pass",
        "warnings: list[str] = []",
    ],
)
def test_the_check_finds_ways_around_the_type(source: str) -> None:
    assert len(bypasses(source)) == 1


@pytest.mark.parametrize("kind", ["user", "log"])
def test_each_warning_has_one_reason(kind: str) -> None:
    found = {(module, owner): n for module, text in _sources().items() for owner, n in sites(text, kind).items()}
    listed = {
        (module, owner): len(reasons) for module, owners in LISTED[kind].items() for owner, reasons in owners.items()
    }
    assert [
        f"{' '.join(key)}: {found.get(key, 0)} warnings, {listed.get(key, 0)} reasons"
        for key in sorted(found.keys() | listed.keys())
        if found.get(key) != listed.get(key)
    ] == []


def test_no_warning_takes_a_way_around_the_type() -> None:
    assert [
        f"{module} {text}"
        for module, source in _sources().items()
        for text in bypasses(source)
        if not (module == NOTICE_ENCODER and "notice" in text)
    ] == []


def test_the_console_warns_only_in_listed_scripts() -> None:
    paths = (path for path in sorted(CONSOLE.rglob("*.js")) if "uplot" not in path.parts)
    scripts = {path.relative_to(CONSOLE).as_posix(): path.read_text() for path in paths}
    assert {name for name, text in scripts.items() if _WARNING_STYLE.search(text)} == set(LISTED["console"])
    assert [name for name, text in scripts.items() if _QUOTED_LABEL.search(text)] == [CONSOLE_PRINTER]


def test_the_list_is_sorted_and_gives_reasons() -> None:
    for modules in LISTED.values():
        assert list(modules) == sorted(modules)
        reasons = [text for owners in modules.values() for texts in owners.values() for text in texts]
        assert [reason for reason in reasons if len(reason.split()) < REASON_WORDS_MIN] == []
