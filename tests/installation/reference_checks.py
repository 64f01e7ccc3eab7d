"""Compares the reference tables, and joins with them, with their model."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import Row
from tests.installation.readers import Reader
from tests.installation.references import FIELDS, JOINED, key_columns
from tests.installation.state import Definitions


async def check_references(
    rng: Random, reader: Reader, database: str, defined: Definitions, rows: Sequence[Row]
) -> None:
    """Check the database `cold` or a copy of it."""
    references = defined.references
    for name in references.tables:
        await _check_kind(reader, database, name)
        await reader.expect(f"SELECT {key_columns(name)}, {FIELDS} FROM {database}.{name}", references.stored(name))
    if references.tables and rows:
        low = rng.choice(rows).time
        query = JOINED.format_map(defined.names_in(database) | {"database": database, "low": low})
        await reader.expect(query, references.joined(rows, low))


async def check_sent_references(installation: Installation, reader: Reader) -> None:
    """Check that the center has the edge's rows. After a loss at either end, it may have more, or newer values."""
    references, model = installation.defined.references, installation.at_center
    for name, rows in references.tables.items():
        await _check_kind(reader, "fleet", name)
        keys = key_columns(name)
        if not (model.has_lost or model.has_view_break):
            await reader.expect(f"SELECT {keys}, {FIELDS} FROM fleet.{name}", references.stored(name))
        elif rows:
            tests = (" AND ".join(map("{} = {!r}".format, keys.split(", "), key)) for key in rows)
            await reader.expect(f"SELECT {keys} FROM fleet.{name} WHERE {' OR '.join(tests)}", list(rows))


async def _check_kind(reader: Reader, database: str, name: str) -> None:
    listed = f"FROM information_schema.tables WHERE database = '{database}' AND table_name = '{name}'"
    await reader.expect(f'SELECT table_type, "ttl(ms)" {listed}', [("REFERENCE TABLE", "INF")])
