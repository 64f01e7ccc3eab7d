"""The TTLs of a source under which an alert would miss episodes."""

from __future__ import annotations

from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.wording import duration_literal
from iotdb_cluster.tables.errors import semantic_error

SOURCE_TTL_MS_MIN = 10_000  # a round must end within a quarter of the TTL


def ttl_obstacle(ttl_ms: int | None) -> str | None:
    """Return why no alert can run on a source with this shortest TTL, and what to do. None means that one can."""
    if ttl_ms is None or ttl_ms >= SOURCE_TTL_MS_MIN:
        return None
    return (
        f"with a TTL of {duration_literal(ttl_ms, 'ms')} in its source, readings expire before they are evaluated: "
        f"raise it to at least {duration_literal(SOURCE_TTL_MS_MIN, 'ms')}"
    )


def check_source_ttl(ttl_ms: int | None, delay: int, precision: str) -> None:
    """Raise CallerError if the shortest TTL of its source is too short for a new alert with this delay."""
    if obstacle := ttl_obstacle(ttl_ms):
        raise semantic_error(f"the alert could not run, because {obstacle}")
    if ttl_ms is not None and from_ms(ttl_ms, precision) <= 2 * delay:
        raise semantic_error(
            f"the alert could miss episodes, because its source has a TTL of {duration_literal(ttl_ms, 'ms')}, which "
            "is at most twice the duration after FOR: raise the TTL, or shorten the duration"
        )
