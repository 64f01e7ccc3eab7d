"""Everything that can happen to an installation while its devices write."""

from tests.installation.steps import (
    access,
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
    partial_restores,
    rows,
    side_tables,
    undo,
    upkeep,
    views,
)
from tests.installation.steps.registry import STEPS

__all__ = [
    "STEPS",
    "access",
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
    "partial_restores",
    "rows",
    "side_tables",
    "undo",
    "upkeep",
    "views",
]
