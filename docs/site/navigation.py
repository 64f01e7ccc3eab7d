"""MkDocs hooks. The navigation comes from the README's table of pages."""

import re
from pathlib import Path
from typing import Any


def on_config(config: Any) -> None:
    root = Path(config.docs_dir)
    table = (root / "README.md").read_text(encoding="utf-8").partition("\n## Documentation\n")[2]
    config.nav = [{"Overview": "README.md"}, {"Index": "docs/README.md"}]
    for topic, links in re.findall(r"^\| (.+?) \| (\[.+) \|$", table, re.MULTILINE):
        config.nav.append({topic: re.findall(r"\]\((?!docs/design/)([^)#]+)\)", links)})
    config.nav.append({"Design": sorted(str(page.relative_to(root)) for page in root.glob("docs/design/*.md"))})


def on_page_content(html: str, **_: Any) -> str:
    """Unescape the bars in table cells. GitHub does so inside code spans, but Python-Markdown does not."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
