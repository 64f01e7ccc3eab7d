"""Derives the findings of `iotdb doctor` from the JSON responses of a node."""

from typing import Any

from msgspec import convert

from iotdb_cluster.common import nodetool
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.operations import findings as rules


def findings(checkup: dict[str, Any], groups: dict[str, Any]) -> list[LocatedFinding]:
    return rules.findings(convert(checkup, nodetool.ClusterCheckup), convert(groups, nodetool.Groups))
