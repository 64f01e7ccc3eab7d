"""The optimizer: its rules, in the order in which they run.

A rule changes a plan in place and must preserve its result. Every subset of the rules gives a valid plan.

Each rule's docstring ends with a query that it improves, which tests/table_sql/test_rules.py runs. The queries read a
large table `readings (site TAG, meter TAG, kw DOUBLE)` and a small one, `alarms (meter TAG, code INT32)`. The
table `prices (meter TAG, price DOUBLE)` is a dated reference table.
"""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.table_sql.optimize.columns import drop_unused_columns
from iotdb_cluster.table_sql.optimize.conditions import (
    preselect_devices,
    push_conditions,
    share_join_keys,
    simplify_outer_joins,
)
from iotdb_cluster.table_sql.optimize.dated_joins import hash_versions
from iotdb_cluster.table_sql.optimize.direct_reads import bypass_engine, filter_without_engine
from iotdb_cluster.table_sql.optimize.distinct import push_distinct
from iotdb_cluster.table_sql.optimize.existence import decide_existence_by_end_rows
from iotdb_cluster.table_sql.optimize.inlining import inline_subqueries
from iotdb_cluster.table_sql.optimize.limits import push_limits
from iotdb_cluster.table_sql.optimize.local_times import unroll_calendar_windows, unroll_zone_offsets
from iotdb_cluster.table_sql.optimize.lookups import join_lookups
from iotdb_cluster.table_sql.optimize.nearest_pairs import read_nearest_pairs
from iotdb_cluster.table_sql.optimize.neighbors import push_neighbors, skip_nan_without_engine
from iotdb_cluster.table_sql.optimize.programs import compile_program
from iotdb_cluster.table_sql.optimize.rankings import read_end_rows, read_leading_rows
from iotdb_cluster.table_sql.optimize.reductions import aggregate_before_joins, aggregate_in_fragments, count_values
from iotdb_cluster.table_sql.optimize.small_sides import probe_small_sides
from iotdb_cluster.table_sql.optimize.span_totals import total_spans
from iotdb_cluster.table_sql.optimize.stages import run_by_devices
from iotdb_cluster.table_sql.optimize.states import aggregate_from_states
from iotdb_cluster.table_sql.optimize.tallies import tally_similar_rows
from iotdb_cluster.table_sql.optimize.time_bounds import resolve_time_bounds
from iotdb_cluster.table_sql.plan.query import QueryPlan

type Rule = Callable[[QueryPlan], None]

RULES: tuple[Rule, ...] = (
    inline_subqueries,  # rewrites only the kinds of nodes and fields that binding produces
    # Which rows and columns are needed.
    simplify_outer_joins,
    push_conditions,
    preselect_devices,
    share_join_keys,
    drop_unused_columns,
    resolve_time_bounds,
    compile_program,  # leaves the plan as it is
    # In which form the scans return them. These rules must see all conditions of a scan.
    read_end_rows,
    read_leading_rows,
    decide_existence_by_end_rows,
    push_distinct,
    aggregate_from_states,
    unroll_calendar_windows,
    aggregate_in_fragments,
    count_values,
    aggregate_before_joins,
    total_spans,
    push_limits,
    join_lookups,
    read_nearest_pairs,
    hash_versions,
    # How the plan runs. Probes keep parts of the tree, which no later rule may replace.
    probe_small_sides,
    push_neighbors,  # removes windows, which have kept conditions and probes from the scan
    tally_similar_rows,  # copies a fragment's conditions, so no later rule may add one
    unroll_zone_offsets,
    run_by_devices,
    skip_nan_without_engine,
    filter_without_engine,
    bypass_engine,
)
