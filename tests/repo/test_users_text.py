"""Static checks that users' text reaches statements, shell commands, terminals and CSV through the shared functions."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "iotdb_cluster"
_OBJECT_KEYWORD = re.compile(
    r"\b(?:TABLE|VIEW|DATABASE|USER|ROLE|ALERT|RECEIVER|LINK|SITE|SCREEN|RULE|COLUMN|DESC|(?:DEVICES|DELETE) FROM)"
    r" ['\"`]?\Z"
)
_OPTION = re.compile(r"(?<![\w-])--[a-z-]+ (['\"]?)\Z")
_RAW_NAME = re.compile(r"(?:[a-z_]+\.)*(?:name|full_name|database|table|user|role|owner|header|column)")
_QUOTING = re.compile(r"(?:sql_name|tree_name|quote_name|backquoted|shlex\.quote)\(")
# What only the listed modules may use, and what the others use instead.
RESTRICTED = {
    r"rich\.console import .*\bConsole\b|rich\.progress import .*\bProgress\b(?s:.*)\bProgress\(": (
        "cli.drawing",
        "cli/drawing.py",
    ),
    r"\bunfiltered\(|sys\.__std(?:out|err)__": (
        "sys.stdout, which is filtered",
        "common/terminal.py cli/drawing.py cli/shell/prompt.py",
    ),
    r"(?:click\.(?:prompt|confirm)|getpass|(?<![\w.])input)\(\s*f['\"]": ("a fixed prompt after click.echo", ""),
    r"csv\.(?:writer|DictWriter)\(": (
        "formulas.escape_texts, and list the module here",
        "cli/accounts/secrets_file.py cli/import_export/files/formats/workbooks.py",
    ),
    r"""replace\(['"]`['"], ['"]``""": ("sql_names.backquoted", "common/sql_names.py"),
}
OWN_NAMES = ("cli/migrate/state.py", "cli/local_cluster/demo", "table_sql/execute/")  # no user's names


def unquoted_names(source: str) -> Iterator[str]:
    """Yield each name that an f-string puts after an SQL keyword or a command's option without quoting it."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    quoted = {
        ast.unparse(node.targets[0])
        for node in nodes
        if isinstance(node, ast.Assign) and _QUOTING.match(ast.unparse(node.value))
    }
    for node in nodes:
        for before, value in zip(node.values, node.values[1:], strict=False) if isinstance(node, ast.JoinedStr) else ():
            if not isinstance(before, ast.Constant) or not isinstance(value, ast.FormattedValue):
                continue
            text, expression = str(before.value), ast.unparse(value.value)
            option = _OPTION.search(text)
            is_raw = _RAW_NAME.fullmatch(expression) and expression not in quoted
            is_advice = option and option.start() > 0  # a message that begins with an option reports the user's own
            if (option and option[1]) or (is_raw and (is_advice or _OBJECT_KEYWORD.search(text))):
                yield f"{node.lineno}: {text[-30:]}{{{expression}}}"


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('f"run DROP TABLE {table.full_name}"', 1),
        ('f"GRANT ALL ON a TO USER {user}"', 1),
        ("f\"use --type '{title}=TEXT'\"", 1),
        ('f"use --table {name}"', 1),
        ('f"run DROP TABLE {table.sql_name}, or use --table {shlex.quote(name)}"', 0),
        ('name = sql_name(link.name); f"run VERIFY LINK {name}"', 0),
    ],
)
def test_the_check_finds_unquoted_names(source: str, count: int) -> None:
    assert len(list(unquoted_names(source))) == count


def test_users_text_passes_through_the_shared_functions() -> None:
    offenders = []
    for path in sorted(PACKAGE.rglob("*.py")):
        name, source = str(path.relative_to(PACKAGE)), path.read_text()
        if not name.startswith(OWN_NAMES) and re.search(r"(?:[A-Z]{4}|--[a-z-]+) ['\"`]?\{", source):
            offenders += [f"{name}:{text}: see common/sql_names.py, or use shlex" for text in unquoted_names(source)]
        for pattern, (alternative, allowed) in RESTRICTED.items():
            if name not in allowed.split() and (match := re.search(pattern, source)):
                offenders.append(f"{name} has {match[0]}: use {alternative}")
    assert not offenders, "\n".join(offenders)
