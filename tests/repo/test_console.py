"""The pages of the console: small, whole, and without any way for stored text to become markup."""

import re
from pathlib import Path

import pytest

STATIC = Path(__file__).parents[2] / "iotdb_cluster" / "server" / "http" / "console" / "static"
OWN = [path for path in sorted(STATIC.rglob("*.js")) if path.parent.name != "uplot"]
MARKUP = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|srcdoc|\beval\b|new Function")
IMPORTED = re.compile(r'^import .* from "(\..*)";$', re.MULTILINE)


@pytest.mark.parametrize("path", OWN, ids=lambda path: str(path.relative_to(STATIC)))
def test_scripts(path: Path) -> None:
    text = path.read_text()
    assert text.startswith("// "), "it does not say what it is"
    assert max(map(len, text.splitlines())) <= 120
    assert not MARKUP.search(text), "text goes into the page by dom.js alone"
    missing = [name for name in IMPORTED.findall(text) if not (path.parent / name).is_file()]
    assert not missing


def test_pages_load_nothing_from_elsewhere() -> None:
    page = (STATIC / "index.html").read_text()
    named = re.findall(r'(?:src|href)="([^"]+)"', page)
    assert named
    assert all((STATIC / name).is_file() for name in named)
    loaded = {str(path.relative_to(STATIC)) for path in OWN}
    assert loaded <= set(named), "a module that is not named there is loaded late, behind those that import it"
    assert "<style" not in page
    assert not re.search(r"<script(?![^>]*src=)", page)
