"""Checks the history of the table's attribute. Only the server knows the exact times of its entries."""

from __future__ import annotations

from tests.installation.installation import Installation
from tests.installation.model import Violation
from tests.installation.state import Definitions
from tests.installation.times import MINUTE
from tests.support.alert_model import ModelAttribute

SUFFIX = "_history"


async def _read_entries(installation: Installation, table: str) -> dict[str, dict[int, str | None]] | None:
    """Return the entries by unit and time, or None if the table has no history."""
    database, _, name = f"{table}{SUFFIX}".partition(".")
    if name not in {row[0] for row in await installation.edge.select(f"SHOW TABLES FROM {database}")}:
        return None
    entries: dict[str, dict[int, str | None]] = {}
    for time, _, unit, model in await installation.edge.select(f"SELECT * FROM {database}.{name} ORDER BY time"):
        entries.setdefault(unit, {})[time] = model or None
    return entries


async def before_change(installation: Installation, unit: str, model: str | None) -> None:
    """Note the value that a device's earlier readings must keep, if this is its first change under a history."""
    defined = installation.defined
    if (old := defined.models.get(unit)) not in (None, model):
        entries = await _read_entries(installation, defined.names["table"])
        if entries is not None and unit not in entries:
            defined.first_models[unit] = old


async def checked_attributes(
    installation: Installation, database: str, defined: Definitions
) -> dict[str, ModelAttribute]:
    """Return the attribute of each unit with its entries, after checking what the model knows of these."""
    entries = await _read_entries(installation, defined.names_in(database)["table"]) or {}
    steps_ms = [0, installation.round.clock_step_ms, *(period.clock_step_ms for period in installation.inbox.periods)]
    before_run = installation.start_ms + min(steps_ms) - MINUTE
    attributes = {unit: ModelAttribute(defined.models.get(unit), entries.get(unit, {})) for unit in installation.sites}
    for unit, attribute in attributes.items():
        if attribute.entries and attribute.entries[max(attribute.entries)] != attribute.value:
            raise Violation("a history ends with another value than the attribute", (unit, attribute))
        if any(0 < time < before_run for time in attribute.entries):
            raise Violation("an UPDATE has changed the past of a history", (unit, attribute))
        if unit in defined.first_models and attribute.entries.get(0) != defined.first_models[unit]:
            raise Violation("a history has lost a first value", (unit, defined.first_models[unit], attribute))
    return attributes
