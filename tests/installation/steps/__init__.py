"""Everything that can happen to an installation while its devices write."""

from tests.installation.steps import backups, definitions, faults, links, members, rows, upkeep
from tests.installation.steps.registry import STEPS

__all__ = ["STEPS", "backups", "definitions", "faults", "links", "members", "rows", "upkeep"]
