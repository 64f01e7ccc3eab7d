"""Static checks of the console's files: style, imports, and no API that could turn stored text into markup."""

import re
from pathlib import Path

STATIC = Path(__file__).parents[2] / "iotdb_cluster" / "server" / "http" / "console" / "static"
SCRIPTS = [path for path in sorted(STATIC.rglob("*.js")) if path.parent.name != "uplot"]
MARKUP = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|srcdoc|\beval\b|new Function")
IMPORTED = re.compile(r'^import .* from "(\..*)";$', re.MULTILINE)


def test_console_scripts_follow_style_rules_and_write_no_raw_html() -> None:
    offenders = []
    for path in SCRIPTS:
        script, text = path.relative_to(STATIC), path.read_text()
        if not text.startswith("// "):
            offenders.append(f"{script} does not start with a comment")
        if any(len(line) > 120 for line in text.splitlines()):
            offenders.append(f"{script} has a line of more than 120 characters")
        if MARKUP.search(text):
            offenders.append(f"{script} writes markup: use dom.js")
        missing = [name for name in IMPORTED.findall(text) if not (path.parent / name).is_file()]
        offenders += [f"{script} imports {name}, which does not exist" for name in missing]
    assert not offenders, "\n".join(offenders)


def test_console_page_loads_only_bundled_files() -> None:
    page = (STATIC / "index.html").read_text()
    named = re.findall(r'(?:src|href)="([^"]+)"', page)
    assert named
    assert all((STATIC / name).is_file() for name in named)
    loaded = {str(path.relative_to(STATIC)) for path in SCRIPTS}
    assert loaded <= set(named), "a module that is not named there is loaded late, behind those that import it"
    assert "<style" not in page
    assert not re.search(r"<script(?![^>]*src=)", page)
