"""Only `meta` and `compat` use cluster levels; all other code tests a flag of `meta.Features`."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "iotdb_cluster"
LEVEL_USE = re.compile(
    r"\b(state|cluster)\.level\b|\blevel_of\b|\bfeatures_at\b|\bmeta\.levels\b|\b(PREVIOUS|DOMAINS)_LEVEL\b"
    r"|[<>=]=? LEVEL\b|\b(node|member)\.level [<>=!]"
)


def test_only_meta_and_compat_use_cluster_levels() -> None:
    uses = [
        f"{path.relative_to(PACKAGE)}:{number}: {line.strip()}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if path.relative_to(PACKAGE).parts[0] not in ("meta", "compat")
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if LEVEL_USE.search(line)
    ]
    assert not uses, "\n".join(uses)
