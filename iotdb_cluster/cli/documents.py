"""Generates reference pages and sample property files from the code: `python -m iotdb_cluster.cli.documents`.

With `--check`, nothing is written and the exit code is 1 if a file is out of date.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

from iotdb_cluster.cli.lexical_module import lexical_module
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE, KEYS, ConfigKey
from iotdb_cluster.query.functions.reference import reference_page
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.functions.reference import postgres_reference_page, table_reference_page
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from iotdb_cluster.table_sql.postgres.type_names import postgres_type

ROOT = Path(__file__).parents[2]


def _keys(file: str, *support_levels: str) -> list[ConfigKey]:
    return [key for keys in KEYS.values() for key in keys if key.file == file and key.support in support_levels]


def _configuration_page() -> str:
    lines = [
        "# Configuration",
        "",
        "Generated from `iotdb_cluster/cluster/config/keys.py` by `python -m iotdb_cluster.cli.documents`.",
        "",
        *textwrap.wrap(
            "A node reads two property files in UTF-8 from `conf/` (or the directory given with `-c`) at startup. "
            "The syntax is `key=value`; `#` starts a comment, and a backslash escapes a character or continues a line. "
            "The last assignment of a key applies, and command-line options override both files. "
            "An unknown key is logged together with the closest known key. "
            "One that looks like a [security](security.md) key, or like one for the directories, replicas or "
            "precision of the data, stops the start, "
            "and fails a reload. *Common* keys must have the same value on all nodes: the first startup compares them "
            "and reports each difference.",
            118,
        ),
        "",
        *textwrap.wrap(
            "*Hot* keys can be changed while the node runs: edit the file and reload it. The result and the log list "
            "what changed and what requires a restart. An invalid file changes nothing on its node.",
            118,
        ),
        "",
        "| Reload | Effect |",
        "|---|---|",
        "| `LOAD CONFIGURATION [ON CLUSTER]` | Each node reads its own files. In the 0.12 dialect, only the connected "
        "node does |",
        "| `LOAD CONFIGURATION ON LOCAL` | The connected node reads its files |",
        "| SIGHUP, `systemctl reload iotdb` | The node reads its files. This needs no login and no quorum |",
        "| `LOAD CONFIGURATION -GLOBAL`, in the 0.12 dialect | Copies the connected node's hot values to all nodes, "
        "until their next reload or restart |",
    ]
    for file in (CLUSTER_FILE, ENGINE_FILE):
        lines += ["", f"## {file}", "", "| key | default | | meaning |", "|---|---|---|---|"]
        for key in _keys(file, "honoured"):
            default = f"`{key.default}`" if key.default else "none"
            lines.append(f"| `{key.name}` | {default} | {_key_flags(key)} | {key.description} |")
        lines += ["", "Aliases of other keys:", ""]
        lines += [f"- `{key.name}`: {key.description}" for key in _keys(file, "renamed")]
        lines += ["", "Unsupported values, with which the node refuses to start:", ""]
        for key in _keys(file, "refused"):
            value = (
                f"any value except `{key.refused_value[1:]}`"
                if key.refused_value[0] == "!"
                else f"`{key.refused_value}`"
            )
            lines.append(f"- `{key.name}` = {value if key.refused_value != '!' else 'any value'}: {key.description}")
        lines += ["", "Accepted but ignored, with a notice in the log:", ""]
        reasons: dict[str, list[str]] = {}
        for key in _keys(file, "accepted"):
            reasons.setdefault(key.description, []).append(f"`{key.name}`")
        lines += [f"- {about}: {', '.join(names)}" for about, names in reasons.items()]
    return "\n".join(lines) + "\n"


def _key_flags(key: ConfigKey) -> str:
    return ", ".join(flag for flag, is_set in (("common", key.common), ("hot", key.reloadable)) if is_set)


def _sample_properties(file: str) -> str:
    lines = [f"# {file}: every key that has an effect, with its default. All keys: docs/configuration.md", ""]
    for key in _keys(file, "honoured"):
        lines += textwrap.wrap(key.description, 110, initial_indent="# ", subsequent_indent="# ")
        if key.name in ("wal_dir", "system_dir", "data_dirs") or not key.default:
            lines += [f"# {key.name}={key.default}", ""]
        else:
            lines += [f"{key.name}={key.default}", ""]
    return "\n".join(lines).rstrip() + "\n"


def generated_files() -> dict[Path, str]:
    """Return the contents of each generated file by its path."""
    return {
        ROOT / "docs" / "configuration.md": _configuration_page(),
        ROOT / "docs" / "sql-functions.md": reference_page(),
        ROOT / "docs" / "table-functions.md": table_reference_page(TABLE_DIALECT.functions),
        ROOT / "docs" / "postgres-functions.md": postgres_reference_page(
            POSTGRES_DIALECT.functions, lambda kind: postgres_type(kind).sql_name
        ),
        ROOT / "iotdb_cluster/server/http/console/static/query/lexical_rules.js": lexical_module(),
        ROOT / "conf" / CLUSTER_FILE: _sample_properties(CLUSTER_FILE),
        ROOT / "conf" / ENGINE_FILE: _sample_properties(ENGINE_FILE),
    }


def main() -> int:
    stale = [path for path, text in generated_files().items() if not path.exists() or path.read_text() != text]
    if "--check" in sys.argv[1:]:
        for path in stale:
            print(f"{path.relative_to(ROOT)} is out of date: run python -m iotdb_cluster.cli.documents")
        return 1 if stale else 0
    for path in stale:
        path.write_text(generated_files()[path])
        print(f"wrote {path.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
