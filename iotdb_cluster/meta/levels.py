"""Cluster levels, and the features that they enable.

Every release supports a level. The level of a cluster is the highest one that all of its members support.

2. TTLs of paths, templates, grouped privileges and continuous queries.
3. Chunk files and log entries that several shards share.
4. Restore commands, and log entries that expire the points of some paths.
5. Tables, failure domains, and blocks, entries, files and requests that span many devices.
6. Release 0.4.0: materialized views, backup repositories, table fragments, cleanup and page statistics.
7. Release 0.5.0: corrections, MQTT rules, repairs of views, wider fields and the grace period of expiry.
8. Release 0.6.0: comparisons of replicas, log positions in messages, receipts of corrections, zones in fragments,
   text patterns in fragments, filters of pages, sparse columns in inserts, MQTT sessions, links, sites, saved
   queries and searches for devices.
9. Release 0.7.0: summaries in chunk files, tallies, grants by tag, the cluster's identity, version 2 of link messages,
   restores of files, partial snapshots, spills of corrupt shards and receipts of batches.
10. Release 0.8.0: secrets, kept MQTT messages, earlier names of tags, views over HOLD and of tolerant counters, changes
    by device, exclusive restores, exact counts of points and quotas of columns.
11. Release 0.9.0: alerts, undo, the backup schedule, backups in sections and the last readings of views.
12. Release 0.10.0: the flags of that level in `FEATURE_LEVELS`.

`FEATURE_LEVELS` gives each flag its level. A flag at or below `PREVIOUS_LEVEL` is true in every running cluster. It
remains only if it changes how a meta command is applied, because old logs must replay to the same state.
"""

from __future__ import annotations

from functools import cache
from typing import Final, NamedTuple

LEVEL = 12  # the level of this release
PREVIOUS_LEVEL = 11  # the level of the oldest release that can run alongside this one


class Features(NamedTuple):
    """Flags for the features that earlier releases lack. Use one only if every affected node supports it."""

    account_ids: bool  # password changes and continuous queries are bound to an account, not to its name
    atomic_ttl_rules: bool  # a TTL command that exceeds the rule limit adds none of its rules
    expiry_grace: bool  # shortened TTLs and clock steps erase points only after a grace period
    line_sources: bool  # the catalog records retention policies and the exact names of line protocol
    column_bindings: bool  # a center records the columns of each site, and counts their renames
    repeatable_revokes: bool  # revoking a grouped privilege that is not granted succeeds
    exclusive_restores: bool  # clients cannot write until a full restore is complete
    earlier_labels: bool  # a table records the earlier names of its tags and attributes
    backup_histories: bool  # a cluster records each snapshot in advance, and so recognizes those of its copies
    kept_payloads: bool  # the payloads of MQTT messages that no replay can store are kept too
    saved_packet_ids: bool  # a persistent MQTT session records its QoS 2 messages until PUBREL
    grantors: bool  # passed-on grants have a grantor, and receivers are granted
    paused_screens: bool  # a restore pauses the links of screens
    conditional_corrections: bool  # a correction leaves the cells that were written after it has read them
    creation_grace: bool  # a TTL that is given at creation has a grace period
    collision_checks: bool  # a leader reports colliding rows without storing the others
    guarded_inserts: bool  # a leader rejects the rows of an insert that would change a stored value
    tablet_senders: bool  # a node lists the open sessions that have sent tablets to a table
    first_keys: bool  # a column that no rule of this level has added records the first MQTT key that it takes
    confirmed_edges: bool  # a site accepts another edge only after a statement at the center
    first_fills: bool  # a materialized view records that its first fill is running, so that queries wait for it
    complete_erasure: bool  # FULL MERGE is in the meta state until all nodes have also rewritten their logs
    exact_undo: bool  # an undo knows the later statements and writes that concern its rows, and loads have records
    tag_searches: bool  # the schema slot selects the devices of a table by any of their tags
    long_device_deletes: bool  # replicas apply a delete of hundreds of named devices in a few milliseconds
    paired_reads: bool  # one message per peer confirms the reads of several groups
    delivery_by_recipient: bool  # an alert records the recipients that lag, and new receivers get its open episodes
    known_alerts: bool  # a receiver records its alerts and their open incidents
    window_waits: bool  # an alert can have the property `wait`
    tracker_checks: bool  # one call checks the trackers of all alerts that have nothing to do
    clock_steps: bool  # the record of outages survives clocks that are set back and corrected
    past_mutes: bool  # an alert keeps its ended mutes, for the rows that arrive late
    joined_views: bool  # a materialized view can have joins and window functions
    reference_tables: bool  # a table has a kind
    attribute_histories: bool  # a table can have a history of the attributes that alerts use


FEATURE_LEVELS: Final = {
    "account_ids": 6,
    "atomic_ttl_rules": 6,
    "expiry_grace": 7,
    "line_sources": 6,
    "column_bindings": 9,
    "repeatable_revokes": 9,
    "exclusive_restores": 10,
    "earlier_labels": 10,
    "backup_histories": 12,
    "kept_payloads": 12,
    "saved_packet_ids": 12,
    "grantors": 12,
    "paused_screens": 12,
    "conditional_corrections": 12,
    "creation_grace": 12,
    "collision_checks": 12,
    "guarded_inserts": 12,
    "tablet_senders": 12,
    "first_keys": 12,
    "confirmed_edges": 12,
    "first_fills": 12,
    "complete_erasure": 12,
    "exact_undo": 12,
    "tag_searches": 12,
    "long_device_deletes": 12,
    "paired_reads": 12,
    "delivery_by_recipient": 12,
    "known_alerts": 12,
    "window_waits": 12,
    "tracker_checks": 12,
    "clock_steps": 12,
    "past_mutes": 12,
    "joined_views": 12,
    "reference_tables": 12,
    "attribute_histories": 12,
}


@cache
def features_at(level: int) -> Features:
    """Return the features of a cluster or a release at this level."""
    return Features(**{name: level >= first_level for name, first_level in FEATURE_LEVELS.items()})


ALL_FEATURES: Final = features_at(LEVEL)
