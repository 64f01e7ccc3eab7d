"""Refuses the TTLs under which the windows of a materialized view could not be completed."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.wording import duration_literal
from iotdb_cluster.tables.catalog import Derivation
from iotdb_cluster.tables.errors import semantic_error


def check_source_ttls(
    label: str, derivation: Derivation, source_id: int, ttls_ms: Iterable[int | None], precision: str
) -> None:
    """Raise CallerError if one of a source's TTLs would freeze the windows of a view before they are complete."""
    reach = max((link.reach for link in derivation.sources if link.table_id == source_id), default=0)
    needed = derivation.longest_window + 2 * derivation.lookback + reach
    ttl_ms = min((ttl for ttl in ttls_ms if ttl is not None), default=None)
    if ttl_ms is None or from_ms(ttl_ms, precision) > needed:
        return
    other_way = "lower its MAX_AGE" if derivation.lookback else "compute the view from one with shorter windows"
    raise semantic_error(
        f"with a TTL of {duration_literal(ttl_ms, 'ms')} in its source, the windows of {label} would freeze before "
        f"they are complete: give the source a TTL of more than {duration_literal(needed, precision)}, or {other_way}"
    )


def check_own_ttl(derivation: Derivation, ttl_ms: int | None, precision: str) -> None:
    """Raise CallerError if the rows of a view would expire before their windows have ended."""
    length = derivation.longest_window
    if ttl_ms is not None and 0 <= from_ms(ttl_ms, precision) < length:
        raise semantic_error(
            f"with a TTL of {duration_literal(ttl_ms, 'ms')}, each row of the view would expire before its window has "
            f"ended: give it a TTL of at least {duration_literal(length, precision)}, with a unit as in TTL=30d"
        )
