"""Checks the views of the installation that join tables: those of the park, and one that prices the devices' rows."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from copy import deepcopy

from tests.installation.installation import Installation
from tests.installation.joining.checks import check_copy, check_park
from tests.installation.joining.park import PREFIX, Operator, Park
from tests.installation.joining.tables import Kind
from tests.installation.joining.writes import TREE
from tests.installation.model import Row
from tests.installation.queries import Result
from tests.installation.readers import Reader
from tests.installation.state import Definitions
from tests.installation.times import HOURS

PRICED = f"{PREFIX}_priced"
CREATE_PRICED = (
    f"CREATE MATERIALIZED VIEW IF NOT EXISTS cold.{PRICED} AS SELECT date_bin(1h, r.time) AS time, r.{{site}}, "
    "r.{unit}, t.maker AS served_by, max(m.maker) AS built_by, sum(t.price) AS price, "
    "sum(count(*)) OVER (PARTITION BY date_bin(1h, r.time), t.maker) AS served "
    "FROM {table} r LEFT JOIN cold.makes m ON r.{unit} = m.unit "
    "ASOF LEFT JOIN cold.tariffs t ON r.{unit} = t.unit AND r.time >= t.since GROUP BY 1, 2, 3, 4"
)


def operator_of(installation: Installation, park: Park) -> Operator:
    return Operator(installation.edge, installation.note, installation.counts, park)


def _priced_rows(defined: Definitions, rows: Sequence[Row], low: int) -> Result:
    sites, prices = {row.key: row.site for row in rows}, defaultdict(list)
    served: Counter[tuple[int, str | None]] = Counter()
    for time, unit, built_by, served_by, price in defined.references.joined(rows, low):
        prices[HOURS.start(time), sites[time, unit], unit, served_by, built_by] += [] if price is None else [price]
        served[HOURS.start(time), served_by] += 1
    return [(*key, sum(values) if values else None, served[key[0], key[3]]) for key, values in prices.items()]


async def _check_priced(
    reader: Reader, installation: Installation, database: str, defined: Definitions, rows: Sequence[Row]
) -> None:
    """Check the unfrozen windows. The histories of the park check frozen ones."""
    edge = installation.edge
    await edge.execute(f"REFRESH MATERIALIZED VIEW {database}.{PRICED}")
    await edge.execute(f"ALTER MATERIALIZED VIEW {database}.{PRICED} ACCEPT GAPS")
    listing = {row["table_name"]: row for row in await edge.records(f"SHOW MATERIALIZED VIEWS FROM {database}")}
    low = max(defined.oldest_hour, HOURS.first_start_from(int(listing[PRICED]["frozen_before"] or 0)))
    await reader.expect(f"SELECT * FROM {database}.{PRICED} WHERE time >= {low}", _priced_rows(defined, rows, low))
    installation.counts["priced_views"] += 1


async def check_joined_views(installation: Installation) -> None:
    defined = installation.defined
    if defined.park:
        await check_park(operator_of(installation, defined.park))
    if defined.references.tables:
        await installation.edge.execute(CREATE_PRICED)
        defined.has_priced_view = True
        await _check_priced(Reader("the operator", installation.edge), installation, "cold", defined, installation.rows)


async def check_restored_views(
    installation: Installation, reader: Reader, database: str, defined: Definitions, rows: Sequence[Row]
) -> None:
    """Check a restored copy of the database, in which only the views of the tree do not resume."""
    if defined.has_priced_view:
        await _check_priced(reader, installation, database, defined, rows)
    if park := deepcopy(defined.park):
        park.database = database
        operator = operator_of(installation, park)
        if all(table.kind is not Kind.TREE for table in park.sources):
            await check_park(operator)


async def check_sent_views(installation: Installation) -> None:
    """Check that the center has the views under their first names, unless either end has lost data."""
    park, model = installation.defined.park, installation.at_center
    if park and not (model.has_lost or model.has_view_break):
        await check_copy(operator_of(installation, park), installation.center, "fleet")


async def drop_priced_view(installation: Installation) -> None:
    await installation.edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{PRICED}")
    installation.defined.has_priced_view = False


async def drop_joined_views(installation: Installation) -> None:
    await drop_priced_view(installation)
    if park := installation.defined.park:
        operator = operator_of(installation, park)
        for table in reversed(park.tables.values()):
            await operator.execute(f"DROP {table.noun} IF EXISTS {{{table.id}}}")
        await operator.execute(f"DELETE DATABASE {TREE}", "not exist", tables=False)
