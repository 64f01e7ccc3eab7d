"""Takes tags from the name of a file or sheet: `--file-tag` and `--sheet-tag`."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from iotdb_cluster.cli.import_export.files.formats.workbooks import is_workbook, sheet_names
from iotdb_cluster.cli.import_export.files.inputs import stem_of
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.sources import InputSource

_REJECTED_ROWS = re.compile(r"(.*\.xlsx)(?:\.([^/]+?))??(?:\.failed)+|(.*?)(?:\.failed)+", re.IGNORECASE)


def name_tags(source: InputSource, options: Options) -> dict[str, str]:
    """Return the --file-tag and --sheet-tag values of a source. A `.failed` file gets those of its original."""
    if not options.file_tags and not options.sheet_tags:
        return {}
    if source.stdin and options.file_tags:
        raise DataFileError("--file-tag needs a named file, not standard input")
    if match := _REJECTED_ROWS.fullmatch(source.name):
        name = match[1] or match[3]
        source = replace(source, path=Path(name), name=name, sheet=match[2] or "")
    tags = [_extract_tag("--file-tag", text, stem_of(source), source.name) for text in options.file_tags]
    if options.sheet_tags:
        if not source.sheet and not (source.path.is_file() and is_workbook(source.path)):
            raise DataFileError("--sheet-tag applies only to workbooks: use --file-tag")
        sheet = source.sheet or sheet_names(source.path)[0]
        tags += [_extract_tag("--sheet-tag", text, sheet, sheet) for text in options.sheet_tags]
    if len(dict(tags)) < len(tags) or "" in dict(tags):
        raise DataFileError("each --file-tag and --sheet-tag needs its own name")
    return dict(tags)


def _extract_tag(option: str, text: str, default: str, searched: str) -> tuple[str, str]:
    name, _, pattern = text.partition("=")
    if not pattern:
        return name.lower(), default
    try:
        match = re.search(pattern, searched)
    except re.error as error:
        raise DataFileError(f"{option} {text}: invalid regular expression: {error}") from None
    if match is None or not (value := match[min(match.re.groups, 1)]):
        raise DataFileError(f"{option} {text}: the pattern does not match {searched}")
    return name.lower(), value
