"""Regular expressions must match the same text on every supported Python.

Before Python 3.11.5 (Debian 12 has 3.11.2), `(?:...)*+` keeps the characters that its last, failed iteration consumed
(CPython issue 106052). `(?>...)*+` means the same and is correct in every version.
"""

import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted(path for path in (ROOT / "iotdb_cluster").rglob("*.py") if path.stem != "__main__")
TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\((?:\?>)?|\)(?:(?:[*+?]|\{[^}]*\})\+)?", re.DOTALL)


def has_unsafe_repeat(pattern: str | bytes) -> bool:
    """Return whether a possessive quantifier follows a group that is not atomic."""
    openings = []
    for token in TOKEN.findall(pattern if isinstance(pattern, str) else pattern.decode("latin-1")):
        if token.startswith("("):
            openings.append(token)
        elif token.startswith(")") and openings and openings.pop() == "(" and token != ")":
            return True
    return False


def text_of(node: ast.AST) -> str:
    """Return the text of a string expression, with `x` for each computed part."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.Constant(value=bytes(data)):
            return data.decode("latin-1")
        case ast.JoinedStr(values=parts):
            return "".join(map(text_of, parts))
        case ast.BinOp(op=ast.Add()):
            return text_of(node.left) + text_of(node.right)
    return "x"


def patterns_of(path: Path) -> Iterator[str | bytes]:
    """Yield a module's string expressions and the sources of its compiled patterns."""
    source = path.read_text()
    if not re.search(r"[*+?}]\+", source):
        return
    yield from map(text_of, ast.walk(ast.parse(source)))
    module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    for value in vars(module).values():
        compiled = getattr(value, "__self__", value)  # for example, `re.compile(...).match`
        if isinstance(compiled, re.Pattern):
            yield compiled.pattern


@pytest.mark.parametrize("pattern", ["(?:ab)*+", "(a|b)++", "(?>(?:ab){2}+)", r"(?:[)]\))?+", b"(?:(?>a)b)*+"])
def test_regex_lint_detects_possessive_repeat_of_non_atomic_group(pattern: str | bytes) -> None:
    assert has_unsafe_repeat(pattern)


@pytest.mark.parametrize("pattern", ["(?>ab)*+", "(?:ab)*", "(?:a++)+", r"(a\)*+)", "([)]*+)", "(?>(?:a)b){2}+"])
def test_regex_lint_accepts_safe_repeats(pattern: str) -> None:
    assert not has_unsafe_repeat(pattern)


def test_possessive_regex_groups_in_source_are_atomic() -> None:
    unsafe = {
        f"{path.relative_to(ROOT)}: {pattern!r}"
        for path in SOURCES
        for pattern in patterns_of(path)
        if has_unsafe_repeat(pattern)
    }
    assert not unsafe, "write (?>...) instead of (?:...) before a possessive quantifier:\n" + "\n".join(sorted(unsafe))
