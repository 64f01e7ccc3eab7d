"""MkDocs hooks. The navigation comes from the index of the manual."""

import posixpath
import re
from pathlib import Path
from typing import Any


def _menu(section: str) -> dict[str, list[Any]]:
    """Return the pages of a section of the index under its title, followed by its subsections."""
    text, *subsections = section.split("\n### ")
    title, _, links = text.partition("\n")
    pages = [posixpath.normpath(f"docs/{page}") for page in re.findall(r"\]\((?!design/)([^)#]+)\)", links)]
    return {title: [*pages, *map(_menu, subsections)]}


def on_config(config: Any) -> None:
    root = Path(config.docs_dir)
    sections = (root / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]
    config.nav = [{"Overview": "README.md"}, {"Index": "docs/README.md"}]
    config.nav += map(_menu, sections)
    config.nav.append({"Design": sorted(str(page.relative_to(root)) for page in root.glob("docs/design/*.md"))})


def on_page_content(html: str, **_: Any) -> str:
    """Unescape the bars in table cells. GitHub does so inside code spans, but Python-Markdown does not."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
