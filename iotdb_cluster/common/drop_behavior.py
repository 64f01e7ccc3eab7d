"""The last words of REVOKE, DROP USER and DROP ROLE."""

from __future__ import annotations

from enum import StrEnum


class DropBehavior(StrEnum):
    """What a statement does with the grants and alerts that depend on what it removes. The values are stored."""

    RESTRICT = "RESTRICT"  # refuse the statement
    CASCADE = "CASCADE"
    KEEP = "KEEP GRANTS"

    @classmethod
    def of(cls, *words: str) -> DropBehavior:
        """Return the behavior that some keywords name. Raises ValueError for other words."""
        return cls(" ".join(words).upper()) if words else cls.RESTRICT
