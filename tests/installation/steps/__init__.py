"""Everything that can happen to an installation while its devices write."""

from tests.installation.steps import (
    backups,
    definitions,
    disks,
    faults,
    kept_messages,
    links,
    losses,
    members,
    mistakes,
    neighbors,
    rows,
    secrets,
    side_tables,
    upkeep,
)
from tests.installation.steps.registry import STEPS

__all__ = [
    "STEPS",
    "backups",
    "definitions",
    "disks",
    "faults",
    "kept_messages",
    "links",
    "losses",
    "members",
    "mistakes",
    "neighbors",
    "rows",
    "secrets",
    "side_tables",
    "upkeep",
]
