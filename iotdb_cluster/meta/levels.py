"""Cluster levels, and the features that they enable.

Every release supports a level. The level of a cluster is the highest one that all of its members support.

2. TTLs of paths, templates, grouped privileges and continuous queries.
3. Chunk files and log entries that several shards share.
4. Restore commands, and log entries that expire the points of some paths.
5. Tables, failure domains, and blocks, entries, files and requests that span many devices.
6. Release 0.4.0.
7. Release 0.5.0.

From level 6 on, `FEATURE_LEVELS` names what each level adds.
"""

from __future__ import annotations

from functools import cache
from typing import Final, NamedTuple

LEVEL = 7  # the level of this release
PREVIOUS_LEVEL = 5  # the level of the oldest release that can run alongside this one


class Features(NamedTuple):
    """Flags for the features that earlier releases lack. Use one only if every affected node supports it."""

    account_ids: bool  # password changes and continuous queries are bound to an account, not to its name
    atomic_ttl_rules: bool  # a TTL command that exceeds the rule limit adds none of its rules
    backend_signals: bool  # a PostgreSQL cancel request is forwarded to the node of its session
    cleanup: bool  # removal of empty shards, devices without points and dropped columns
    exempt_partitions: bool  # a full database still accepts current and restored partitions
    line_sources: bool  # the catalog records retention policies and the exact names of line protocol
    packed_comparisons: bool  # inserts with truncated timestamps may have packed rows
    unified_reads: bool  # the scan, aggregate and latest requests
    table_fragments: bool  # data groups execute parts of table queries
    typed_schema_reads: bool  # schema requests are structs, and the devices of a table are listed in pages


FEATURE_LEVELS: Final = {
    "account_ids": 6,
    "atomic_ttl_rules": 6,
    "backend_signals": 6,
    "cleanup": 6,
    "exempt_partitions": 6,
    "line_sources": 6,
    "packed_comparisons": 6,
    "unified_reads": 6,
    "table_fragments": 6,
    "typed_schema_reads": 6,
}


@cache
def features_at(level: int) -> Features:
    """Return the features of a cluster or a release at this level."""
    return Features(**{name: level >= first_level for name, first_level in FEATURE_LEVELS.items()})


ALL_FEATURES: Final = features_at(LEVEL)
