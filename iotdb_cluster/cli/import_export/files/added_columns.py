"""Lists the columns that a file of rows and columns would add to a table, each with the option that prevents it."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator

from iotdb_cluster.cli.import_export.files.column_roles import column_reference, resolve_column
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.options import assignment
from iotdb_cluster.cli.import_export.files.plan import ImportPlan
from iotdb_cluster.cli.import_export.files.planned_input import NewColumn
from iotdb_cluster.tables.catalog import Category

NAME_TAG_REMEDY = "omit the --file-tag or --sheet-tag {}, or give it another name"


def exclusion_remedy(column: str) -> str:
    return f"exclude it with --rename {assignment(column, '')}"


def added_columns(plan: ImportPlan, existing: Collection[str]) -> Iterator[NewColumn]:
    """Yield the columns that a file writes, other than the `existing` ones."""
    if (table := plan.target_table) is None:
        return
    remedies = {name: NAME_TAG_REMEDY.format(name) for name in table.name_tags}
    indexes = dict(zip(table.tags, plan.tags.devices, strict=True))
    if plan.tags.quantity is None:
        indexes |= {target.measurement: target.column_index for target in plan.targets}
    else:
        remedies |= dict.fromkeys(plan.nodes.values(), "give that measurement another name in the file")
    remedies |= {name: _remedy(plan, index) for name, index in indexes.items() if name not in existing}
    for name, remedy in remedies.items():
        if name in table.columns and name not in existing:
            yield NewColumn(table.database, table.name, name, table.columns[name].category is Category.TAG, remedy)


def _remedy(plan: ImportPlan, index: int) -> str:
    """Return how to exclude a column, which must then have no other role."""
    names, options = plan.layout.names, plan.time_reader.options
    plain = parse_header(names[index]).text
    is_usable = plain.isidentifier() and resolve_column(plain, names, "--rename") == index
    roles = [
        f"--tag {shlex.quote(text)}" for text in options.device_columns if resolve_column(text, names, "--tag") == index
    ]
    roles += [
        f"--rename {assignment(old, new)}"
        for old, new in options.rename.items()
        if resolve_column(old, names, "") == index
    ]
    remedy = exclusion_remedy(plain if is_usable else column_reference(plan.layout, index))
    return f"{remedy} instead of {' and '.join(roles)}" if roles else remedy
