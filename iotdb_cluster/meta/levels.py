"""Cluster levels, and the features that they enable.

Every release supports a level. The level of a cluster is the highest one that all of its members support.

2. TTLs of paths, templates, grouped privileges and continuous queries.
3. Chunk files and log entries that several shards share.
4. Restore commands, and log entries that expire the points of some paths.
5. Tables, failure domains, and blocks, entries, files and requests that span many devices.
6. Release 0.4.0: materialized views, backup repositories, table fragments, cleanup and page statistics.
7. Release 0.5.0: corrections, MQTT rules, repairs of views, wider fields and the grace period of expiry.
8. Release 0.6.0.

`FEATURE_LEVELS` gives each flag its level. A flag at or below `PREVIOUS_LEVEL` is true in every running cluster, and
remains only if it changes how a meta command is applied, because old logs must replay to the same state.
"""

from __future__ import annotations

from functools import cache
from typing import Final, NamedTuple

LEVEL = 8  # the level of this release
PREVIOUS_LEVEL = 6  # the level of the oldest release that can run alongside this one


class Features(NamedTuple):
    """Flags for the features that earlier releases lack. Use one only if every affected node supports it."""

    account_ids: bool  # password changes and continuous queries are bound to an account, not to its name
    atomic_ttl_rules: bool  # a TTL command that exceeds the rule limit adds none of its rules
    certificate_warnings: bool  # `nodetool status` collects them from all nodes
    configuration_reloads: bool  # LOAD CONFIGURATION makes each node read its own files
    expiry_grace: bool  # shortened TTLs and clock steps erase points only after a grace period
    line_sources: bool  # the catalog records retention policies and the exact names of line protocol
    corrections: bool  # UPDATE can set fields, and DELETE can have any condition
    move_loads: bool  # a group's leader reports which shards are flushed, so that more of them move at a time
    view_counters: bool  # the query of a materialized view can have `counter_diff`
    short_reads: bool  # reads carry a read index, and a scan returns its first rows as it opens
    mqtt_rules: bool  # the meta group stores MQTT rules, and nodes report their counts and rejected topics
    statement_statistics: bool  # `information_schema.statements` collects them from all nodes
    neighbor_fragments: bool  # a table fragment can read neighboring rows
    plain_filters: bool  # a table fragment can compare columns with constants without DuckDB
    view_repairs: bool  # materialized views gain fields, record their gaps, and are recomputed in frozen windows
    meta_digests: bool  # a digest can be requested for the meta group
    widened_fields: bool  # ALTER COLUMN gives a field a wider type, and reads combine its series


FEATURE_LEVELS: Final = {
    "account_ids": 6,
    "atomic_ttl_rules": 6,
    "certificate_warnings": 7,
    "configuration_reloads": 7,
    "expiry_grace": 7,
    "line_sources": 6,
    "corrections": 7,
    "move_loads": 7,
    "view_counters": 7,
    "short_reads": 7,
    "mqtt_rules": 7,
    "statement_statistics": 7,
    "neighbor_fragments": 7,
    "plain_filters": 7,
    "view_repairs": 7,
    "meta_digests": 7,
    "widened_fields": 7,
}


@cache
def features_at(level: int) -> Features:
    """Return the features of a cluster or a release at this level."""
    return Features(**{name: level >= first_level for name, first_level in FEATURE_LEVELS.items()})


ALL_FEATURES: Final = features_at(LEVEL)
