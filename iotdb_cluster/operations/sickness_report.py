"""Describes sick nodes and slow links to operators, for `nodetool status`, the console and `iotdb doctor`."""

from __future__ import annotations

import math

from iotdb_cluster.cluster.replicas import SLOW_MARGIN_MS, Cause, Health, NodeContext, Symptom
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.common.warning_text import WarningText

PROBLEM_MS = 100  # a shorter delay is reported as advice
ROUND_TRIP_MS_MAX = 400  # the default settings are tested up to this
_REMEDIES = {
    Cause.DISK: "check the disks of its log and data directories, and what else uses them",
    Cause.CPU: "check its machine for CPU limits, swapping and other busy programs",
    Cause.NETWORK: "check its network interface and route for delay and packet loss",
    Cause.LINK: "check the route and the firewall between the two, in both directions",
}


class SicknessReport:
    """Describes what this node knows about the speed of all members."""

    def __init__(self, node: NodeContext, health: Health) -> None:
        self._node = node
        self._health = health

    def warnings(self) -> list[WarningText]:
        """Return a line for each sick node and slow link."""
        return [WarningText(f"{finding.node} {finding.what}: {finding.do}") for finding in self._member_findings()]

    def findings(self) -> list[LocatedFinding]:
        """Return a finding for each sick node and slow link, and one if the whole network is slow."""
        findings = self._member_findings()
        delay_ms = self._health.diagnosis.network_ms
        if SLOW_MARGIN_MS <= delay_ms < math.inf:
            what = f"a round trip between the nodes takes {delay_ms:.0f} ms, and every request waits for one or more"
            do = f"place a majority of the nodes closer together; at most {ROUND_TRIP_MS_MAX} ms is supported"
            findings.append(LocatedFinding(delay_ms >= PROBLEM_MS, "", what, do))
        return findings

    def _member_findings(self) -> list[LocatedFinding]:
        findings = list(map(self._describe, self._health.symptoms()))
        for node, episode in self._health.relapsing().items():
            what = f"has recovered for now, but was much slower than the others {episode.number} times"
            do = "look for a fault that comes and goes; the log has the times"
            findings.append(LocatedFinding(False, self._address(node), f"{what} (last cause was {episode.causes})", do))
        return findings

    def _address(self, node: int) -> str:
        record = self._node.meta.state.node(node)
        return f"node {node}" if record is None else record.address.text

    def _describe(self, symptom: Symptom) -> LocatedFinding:
        is_cut = math.isinf(symptom.delay_ms)
        usual = f"{symptom.usual_ms:.0f} ms" if symptom.usual_ms else "a few ms"
        comparison = f"{symptom.delay_ms:.0f} ms, against {usual} for the majority"
        if symptom.cause is Cause.DISK:
            what = f"has a slow or hung disk (a sync takes {comparison})"
        elif symptom.cause is Cause.CPU:
            what = f"is short of CPU time (it responds in {comparison})"
        elif symptom.cause is Cause.NETWORK:
            what = "cannot reach most other nodes" if is_cut else f"has slow links (a round trip takes {comparison})"
        elif is_cut:
            what = f"has a broken link to {self._address(symptom.peer)}"
        else:
            what = f"has a slow link to {self._address(symptom.peer)} (a round trip takes {comparison})"
        return LocatedFinding(
            symptom.delay_ms >= PROBLEM_MS, self._address(symptom.node), what, _REMEDIES[symptom.cause]
        )
