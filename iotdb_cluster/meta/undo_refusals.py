"""The wording that all refusals of an undo, or of a statement that needs one, have in common."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.tables.errors import semantic_error


def refusal_text(*sentences: str) -> str:
    """Return the message of a refusal, from its reason and any advice. The sentences have no final period."""
    return f"nothing was changed: {'. '.join(sentences)}"


def refusal(*sentences: str) -> CallerError:
    """Return a final error with `refusal_text`."""
    return semantic_error(refusal_text(*sentences))
