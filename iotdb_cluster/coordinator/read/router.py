"""The router: divides each request of a plan among databases and shards, and merges the results.

It does no I/O. The distributed path (`statement_reads`) and the fast path (`local_reads`) differ only in their
`ReadTransport`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from iotdb_cluster.coordinator.read import point_routing, schema_routing
from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.query import requests

HANDLERS: dict[type, Callable[[RoutingContext, Any], Coroutine[Any, Any, Any]]] = {
    requests.ReadPages: point_routing.read_pages,
    requests.OpenScan: point_routing.open_scan,
    requests.RunFragment: point_routing.run_fragment,
    requests.Aggregate: point_routing.aggregate,
    requests.Latest: point_routing.latest,
    requests.Pull: point_routing.pull,
    requests.CloseScan: point_routing.close_scan,
    requests.FindPartitions: point_routing.find_partitions,
    requests.ReadCounters: point_routing.read_counters,
    requests.MatchSeries: schema_routing.match_series,
    requests.MatchSets: schema_routing.match_sets,
    requests.DescribeSeries: schema_routing.describe_series,
    requests.CountSeries: schema_routing.count_series,
    requests.MatchDevices: schema_routing.match_devices,
    requests.CountDevices: schema_routing.count_devices,
    requests.MatchChildren: schema_routing.match_children,
    requests.CountNodes: schema_routing.count_nodes,
    requests.ListDatabases: schema_routing.list_databases,
    requests.ListTtls: schema_routing.list_ttls,
    requests.IsTag: schema_routing.is_tag,
}
