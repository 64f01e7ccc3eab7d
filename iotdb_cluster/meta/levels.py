"""Cluster levels, and the features that they enable.

Every release supports a level. The level of a cluster is the highest one that all of its members support.

2. TTLs of paths, templates, grouped privileges and continuous queries.
3. Chunk files and log entries that several shards share.
4. Restore commands, and log entries that expire the points of some paths.
5. Tables, failure domains, and blocks, entries, files and requests that span many devices.
6. Everything in `Features`.
"""

from __future__ import annotations

from typing import NamedTuple

LEVEL = 6  # the level of this release
PREVIOUS_LEVEL = 5  # the level of the oldest release that can run alongside this one


class Features(NamedTuple):
    """Flags for the features that the previous release lacks. Use one only if every affected node supports it."""

    account_ids: bool  # password changes and continuous queries are bound to an account, not to its name
    atomic_ttl_rules: bool  # a TTL command that exceeds the rule limit adds none of its rules
    backend_signals: bool  # a PostgreSQL cancel request is forwarded to the node of its session
    backup_repositories: bool  # uploads by each node, the backup history, partial restores and their checksums
    cleanup: bool  # removal of empty shards, devices without points and dropped columns
    exempt_partitions: bool  # a full database still accepts current and restored partitions
    line_sources: bool  # the catalog records retention policies and the exact names of line protocol
    materialized_views: bool  # their definitions, and change tracking in the data groups
    packed_comparisons: bool  # inserts with truncated timestamps may have packed rows
    page_statistics: bool  # chunk files with bounds per page and totals per device
    unified_reads: bool  # the scan, aggregate and latest requests
    table_fragments: bool  # data groups execute parts of table queries
    typed_schema_reads: bool  # schema requests are structs, and the devices of a table are listed in pages


ALL_FEATURES = Features(*[True] * len(Features._fields))
_NO_FEATURES = Features(*[False] * len(Features._fields))


def features_at(level: int) -> Features:
    return ALL_FEATURES if level > PREVIOUS_LEVEL else _NO_FEATURES
