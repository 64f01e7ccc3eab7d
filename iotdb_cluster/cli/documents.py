"""Generates reference pages and sample property files from the code: `python -m iotdb_cluster.tools.documents`.

With `--check`, nothing is written and the exit code is 1 if a file is out of date.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE, KEYS, Key
from iotdb_cluster.query.functions.reference import reference_page
from iotdb_cluster.tables.select.reference import reference_page as table_reference_page

ROOT = Path(__file__).parents[2]


def _keys(file: str, *fates: str) -> list[Key]:
    return [key for keys in KEYS.values() for key in keys if key.file == file and key.fate in fates]


def _configuration() -> str:
    lines = [
        "# Configuration",
        "",
        "Generated from `iotdb_cluster/cluster/config/keys.py` by `python -m iotdb_cluster.tools.documents`.",
        "",
        *textwrap.wrap(
            "A node reads two property files from `conf/` (or the directory given with `-c`) at startup. The syntax "
            "is `key=value`; `#` starts a comment, and a backslash escapes a character or continues a line. The last "
            "assignment of a key applies, and command-line options override both files. An unknown key is logged "
            "together with the closest known key. *Common* keys must have the same value on all nodes: the first "
            "startup compares them and reports each difference.",
            118,
        ),
        "",
        *textwrap.wrap(
            "*Hot* keys can be changed while the node runs: edit the file and run `LOAD CONFIGURATION`. The result "
            "and the log list what changed and what requires a restart; an invalid file changes nothing. `LOAD "
            "CONFIGURATION -GLOBAL` copies the hot values of the connected node to all nodes. It does not modify "
            "their files, so the values last until their next reload or restart.",
            118,
        ),
    ]
    for file in (CLUSTER_FILE, ENGINE_FILE):
        lines += ["", f"## {file}", "", "| key | default | | meaning |", "|---|---|---|---|"]
        for key in _keys(file, "honoured"):
            default = f"`{key.default}`" if key.default else "none"
            lines.append(f"| `{key.name}` | {default} | {_marks(key)} | {key.about} |")
        lines += ["", "Aliases of other keys:", ""]
        lines += [f"- `{key.name}`: {key.about}" for key in _keys(file, "renamed")]
        lines += ["", "Unsupported values, with which the node refuses to start:", ""]
        for key in _keys(file, "refused"):
            value = f"any value except `{key.refuse[1:]}`" if key.refuse[0] == "!" else f"`{key.refuse}`"
            lines.append(f"- `{key.name}` = {value if key.refuse != '!' else 'any value'}: {key.about}")
        lines += ["", "Accepted but ignored, with a notice in the log:", ""]
        reasons: dict[str, list[str]] = {}
        for key in _keys(file, "accepted"):
            reasons.setdefault(key.about, []).append(f"`{key.name}`")
        lines += [f"- {about}: {', '.join(names)}" for about, names in reasons.items()]
    return "\n".join(lines) + "\n"


def _marks(key: Key) -> str:
    return ", ".join(mark for mark, holds in (("common", key.common), ("hot", key.reload)) if holds)


def _sample(file: str) -> str:
    lines = [f"# {file}: every key that has an effect, with its default. All keys: docs/configuration.md", ""]
    for key in _keys(file, "honoured"):
        lines += textwrap.wrap(key.about, 110, initial_indent="# ", subsequent_indent="# ")
        if key.name in ("wal_dir", "system_dir", "data_dirs") or not key.default:
            lines += [f"# {key.name}={key.default}", ""]
        else:
            lines += [f"{key.name}={key.default}", ""]
    return "\n".join(lines).rstrip() + "\n"


def generated() -> dict[Path, str]:
    """Return the contents of each generated file by its path."""
    return {
        ROOT / "docs" / "configuration.md": _configuration(),
        ROOT / "docs" / "sql-functions.md": reference_page(),
        ROOT / "docs" / "table-functions.md": table_reference_page(),
        ROOT / "conf" / CLUSTER_FILE: _sample(CLUSTER_FILE),
        ROOT / "conf" / ENGINE_FILE: _sample(ENGINE_FILE),
    }


def main() -> int:
    stale = [path for path, text in generated().items() if not path.exists() or path.read_text() != text]
    if "--check" in sys.argv[1:]:
        for path in stale:
            print(f"{path.relative_to(ROOT)} is out of date: run python -m iotdb_cluster.tools.documents")
        return 1 if stale else 0
    for path in stale:
        path.write_text(generated()[path])
        print(f"wrote {path.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
