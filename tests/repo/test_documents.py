"""Checks that the documentation matches the repository: links, scripts, make targets, commands and status codes."""

import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from iotdb_cluster.cli.nodetool.commands import main as nodetool
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import V1_0

ROOT = Path(__file__).parents[2]
DOCUMENTS = [
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "tests/README.md", "tests/conformance/README.md")),
    *sorted((ROOT / "bench").glob("*.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
]
LINK = re.compile(r"\]\(([^)#\s]+)(?:#[^)]*)?\)")
ANCHOR_LINK = re.compile(r"\]\(([^)#\s]*)#([^)\s]+)\)")
NAMED_SECTION = re.compile(r'(docs/[\w/-]+\.md)(?:#([\w-]+)|, "?([A-Z](?:[\w ]|\.\d)+))')  # an anchor or a title
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#{1,6} +(.+?) *$", re.MULTILINE)
SCRIPT = re.compile(r"\bsbin/[\w.-]+\.sh\b")
MAKE = re.compile(r"(?:^|`)make ([a-z][a-z-]*)", re.MULTILINE)
NAMED_TARGET = re.compile(r"make ((?:bench|soak)(?: NAME=|-)[a-z-]+)")
TARGET = re.compile(r"^([a-z][a-z-]*):", re.MULTILINE)
CLIENT_CODE_ROW = re.compile(r"^\| (\d{3}) [A-Z_]+ \| (\d{3}) [A-Z_]+ \|", re.MULTILINE)  # current code, 0.12 code
CODE_ROW = re.compile(r"^(?:\| \d{3} [A-Z_]+ )?\| (\d{3}) ([A-Z_]+) \|", re.MULTILINE)  # 0.12 code and name
NODETOOL = re.compile(r"\b(?:iotdb nodetool|nodetool\.sh)(?: -[hp] \S+)* ([a-z][a-z-]*)")
COMMAND_ROW = re.compile(r"^\| (`[a-z](?:\\\||[^|])*) \|", re.MULTILINE)
COMMAND = re.compile(r"`([a-z][a-z-]*)")
MODULE = re.compile(r"-m ((?:bench|tests)(?:\.\w+)+)")
PROGRAM = re.compile(r"\b(?:bench|examples|tests)/[\w/]+\.(?:py|transcript)\b")


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def broken_references(pattern: re.Pattern[str], exists: Callable[[str], bool]) -> list[str]:
    """Return the matches of the pattern, in all documents, that name something that does not exist."""
    return [
        f"{name_of(path)}: {name}"
        for path in DOCUMENTS
        for name in pattern.findall(path.read_text())
        if not exists(name)
    ]


def is_runnable(module: str) -> bool:
    path = ROOT.joinpath(*module.split("."))
    return path.with_suffix(".py").is_file() or (path / "__main__.py").is_file()


def test_relative_documentation_links_resolve() -> None:
    missing = [
        f"{name_of(path)}: {target}"
        for path in DOCUMENTS
        for target in LINK.findall(path.read_text())
        if "://" not in target and not (path.parent / target).exists()
    ]
    assert not missing, "\n".join(missing)


def test_index_has_every_page_under_its_title() -> None:
    docs = ROOT / "docs"
    links = re.findall(r"\[(.+?)\]\((.+?)\)", (docs / "README.md").read_text())
    assert {page.name for page in docs.glob("*.md")} - {target for _, target in links} == {"README.md"}
    assert links == [(HEADING.findall((docs / target).read_text())[0], target) for _, target in links]


def anchors_of(text: str) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a Markdown page."""
    anchors: set[str] = set()
    for heading in HEADING.findall(CODE_BLOCK.sub("", text)):
        title = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = slug = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        repeats = 0
        while anchor in anchors:
            repeats += 1
            anchor = f"{slug}-{repeats}"
        anchors.add(anchor)
    return anchors


def test_anchors_are_derived_from_headings() -> None:
    text = "# `iotdb top`, [doctor](a.md)\n```sh\n# a comment\n```\n## nodetool.sh\n## Limits\n### Limits\n"
    assert anchors_of(text) == {"iotdb-top-doctor", "nodetoolsh", "limits", "limits-1"}


def test_link_anchors_exist() -> None:
    missing = [
        f"{name_of(path)}: {target}#{anchor}"
        for path in DOCUMENTS
        for target, anchor in ANCHOR_LINK.findall(path.read_text())
        if "://" not in target and anchor not in anchors_of((path.parent / (target or path.name)).read_text())
    ]
    assert not missing, "\n".join(missing)


def test_sections_that_messages_name_exist() -> None:
    sources = [*(ROOT / "iotdb_cluster").rglob("*.py"), *(ROOT / "iotdb_cluster").rglob("*.js"), *ROOT.glob("deploy/*")]
    references = {reference for path in sources for reference in NAMED_SECTION.findall(path.read_text())}
    assert len(references) > 20
    missing = [
        f"{page}: {anchor or title}"
        for page, anchor, title in sorted(references)
        if not anchors_of(f"# {anchor or title}") <= anchors_of((ROOT / page).read_text())
    ]
    assert not missing, "\n".join(missing)


def test_troubleshooting_quotes_real_messages() -> None:
    quoted = re.findall(r'"([^"\n]+)"', (ROOT / "docs" / "troubleshooting.md").read_text())
    source = "".join(path.read_text() for path in (ROOT / "iotdb_cluster").rglob("*.py"))
    assert len(quoted) > 20
    assert not [text for text in quoted if text not in source]


def test_documented_scripts_and_programs_exist() -> None:
    missing = broken_references(SCRIPT, lambda script: os.access(ROOT / script, os.X_OK))
    missing += broken_references(PROGRAM, lambda program: (ROOT / program).is_file())
    missing += broken_references(MODULE, is_runnable)
    assert not missing, "\n".join(missing)


def test_documented_make_targets_exist() -> None:
    targets = set(TARGET.findall((ROOT / "Makefile").read_text()))
    missing = broken_references(MAKE, lambda target: target in targets)
    missing += broken_references(NAMED_TARGET, lambda target: target.replace(" NAME=", "-") in targets)
    assert not missing, "\n".join(missing)


def test_every_make_target_is_documented() -> None:
    documented = set(MAKE.findall((ROOT / "tests/README.md").read_text())) | {"help", "env", "format"}
    documented |= {name.replace(" NAME=", "-") for name in NAMED_TARGET.findall((ROOT / "bench/README.md").read_text())}
    assert set(TARGET.findall((ROOT / "Makefile").read_text())) <= documented


def test_make_help_fits_on_one_screen() -> None:
    lines = subprocess.check_output(
        ["make", "-s", "help"], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True
    ).splitlines()
    assert 10 < len(lines) < 24
    assert max(map(len, lines)) <= 80


def test_every_nodetool_command_is_documented() -> None:
    rows = COMMAND_ROW.findall((ROOT / "docs" / "tools.md").read_text().partition("## iotdb nodetool")[2])
    described = {name for row in rows for name in COMMAND.findall(row)}
    assert set(nodetool.commands) <= described


def test_documented_nodetool_commands_exist() -> None:
    missing = broken_references(NODETOOL, lambda command: command in nodetool.commands)
    assert not missing, "\n".join(missing)


def test_every_sbin_script_is_documented() -> None:
    text = (ROOT / "docs" / "tools.md").read_text()
    missing = [script.name for script in sorted((ROOT / "sbin").glob("*.sh")) if script.name not in text]
    assert not missing


def documented_codes() -> list[tuple[str, str]]:
    """Return the number and name of each 0.12 code in the manual, and of the internal ones in the design notes."""
    return CODE_ROW.findall(
        "".join((ROOT / "docs" / page).read_text() for page in ("status-codes.md", "design/rpc.md"))
    )


def test_documented_status_codes_match_status_enum() -> None:
    rows = documented_codes()
    assert len(rows) > 30
    assert [(code, Status(int(code)).name) for code, _ in rows] == rows
    assert len(rows) == len(set(rows)), "a code is listed twice"


def test_documented_1_0_status_codes_match_dialect_mapping() -> None:
    tables = (ROOT / "docs" / "status-codes.md").read_text()
    documented = {int(code): int(current) for current, code in CLIENT_CODE_ROW.findall(tables)}
    codes = [Status(int(code)) for code, _ in CODE_ROW.findall(tables)]
    assert documented == {int(code): V1_0.status.code(CallerError(code, "why")) for code in codes}


def test_every_used_status_code_is_documented() -> None:
    described = {int(code) for code, _ in documented_codes()}
    used: set[str] = set()
    for path in (ROOT / "iotdb_cluster").rglob("*.py"):
        used |= set(re.findall(r"\bStatus\.([A-Z_]+)", path.read_text()))
    missing = sorted(name for name in used & set(Status.__members__) if Status[name] not in described)
    assert not missing
