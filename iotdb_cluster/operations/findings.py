"""Turns the checkup reports of nodes into problems and advice, for `iotdb doctor` and the console."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import median_high, median_low
from typing import Any

from msgspec import UNSET

from iotdb_cluster.common import nodetool
from iotdb_cluster.common.addresses import parse_host_ports
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import NO_INTACT_COPY, Finding, LocatedFinding
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.common.sql_names import tree_name

CHECKUP_REQUESTS: tuple[nodetool.Request[Any], ...] = (nodetool.RunCheckup(), nodetool.GetGroups())
OPEN_FILES_RECOMMENDED, OPEN_FILES_MIN = 65_535, 4_096
BACKLOG_RECOMMENDED = 1_024
CLOCK_MS_MAX = 1_000
SYNC_MS_GOOD, SYNC_MS_MAX = 10, 50
FREE_MEMORY_FRACTION_MIN = 0.05
NAMES_SHOWN_MAX = 8
QUORUM_DOMAINS_MIN = 3  # replicas, and hosts or zones, that it takes to survive the loss of any one
type _Reports = Sequence[tuple[nodetool.MemberCheckup, nodetool.CheckupReport]]  # of the members that responded


def findings(checkup: nodetool.ClusterCheckup, groups: nodetool.Groups) -> list[LocatedFinding]:
    """Derive all findings from the responses to `checkup` and `groups`, with problems before advice."""
    reports = [(row, row.report) for row in checkup.nodes if row.report]
    running = {row.id: row.node for row, _ in reports}
    results = [*checkup.sickness, *_clock_findings([row for row, _ in reports])]
    results += [finding.at(row.node) for row in checkup.nodes for finding in _node_findings(row, running)]
    for processes in _by_machine(reports):
        results += [finding.at(next(iter(processes))) for finding in _machine_findings(processes)]
    addresses = {row.id: row.node for row in checkup.nodes}
    outliers = {(item.node, item.shard): item for _, report in reports for item in report.outliers or ()}
    results += [item.finding.at(addresses.get(item.node, "")) for item in outliers.values()]
    results += group_findings(groups)
    results += checkup.replication.findings if checkup.replication else ()
    results += checkup.backups
    of_cluster = [
        *(placement_findings(checkup.placement) if checkup.placement else ()),
        *_difference_findings(reports),
        *map(_creation_gap_finding, checkup.creation_gaps),
    ]
    results += [finding.at("") for finding in of_cluster]
    return sorted(results, key=lambda result: not result.wrong)


def findings_of(responses: Sequence[nodetool.Response]) -> list[LocatedFinding]:
    """Return the findings for the responses to `CHECKUP_REQUESTS`. Raises CallerError if one has failed."""
    match responses:
        case [nodetool.ClusterCheckup() as report, nodetool.Groups() as groups]:
            return findings(report, groups)
        case [nodetool.Failure(error), _] | [_, nodetool.Failure(error)]:
            raise CallerError(Status.PARTITION_NOT_READY, error)
    raise CallerError(Status.PARTITION_NOT_READY, "the cluster is still bootstrapping")


def _clock_findings(rows: Sequence[nodetool.MemberCheckup]) -> Iterator[LocatedFinding]:
    """Name the nodes whose clocks differ from the median. Of two middle clocks, the queried node's is preferred."""
    offsets_ms = [row.clock_offset_ms or 0 for row in rows] or [0]
    median_ms = min(median_low(offsets_ms), median_high(offsets_ms), key=abs)
    reference = "that of the queried node" if abs(median_ms) <= CLOCK_MS_MAX else "the median of all nodes"
    for row in rows:
        error_ms = (row.clock_offset_ms or 0) - median_ms
        if abs(error_ms) > CLOCK_MS_MAX:
            description = f"its clock differs by {error_ms / 1000:.1f} s from {reference}"
            yield LocatedFinding(
                True, row.node, description, "synchronize the clocks of all machines with chrony or ntpd"
            )


def _node_findings(row: nodetool.MemberCheckup, running: Mapping[int, str]) -> Iterator[Finding]:
    report = row.report
    if not report:
        action = "start it, or see docs/operations.md, A node is dead; if it runs an older release, upgrade it"
        yield Finding.problem(f"does not respond: {row.failure}", action)
        return
    for other in filter(running.__contains__, report.unreached):
        action = "allow that node's meta and data ports, and the port after each, in the firewall"
        yield Finding.problem(f"has no connection to {running[other]}, which is running", action)
    yield from map(Finding.from_sentence, report.warnings)
    yield from report.findings
    yield from _disk_findings(report)


def _disk_findings(report: nodetool.CheckupReport) -> Iterator[Finding]:
    free, reserve, sync_ms = report.disk_free_bytes, report.disk_reserve_bytes, report.sync_ms
    if free < 2 * reserve:
        description = f"{free / GIB:.1f} GiB of disk space is free; below {reserve / GIB:.1f} inserts are refused"
        yield Finding.problem(description, "free disk space, set a TTL, or add a node")
    if sync_ms is None:
        yield Finding.problem("a test write to its log directory failed", "check the disk and the node's log")
    elif sync_ms > SYNC_MS_GOOD:
        description = f"a small synced write takes {sync_ms:.0f} ms, and every insert waits for one"
        yield Finding(sync_ms > SYNC_MS_MAX, description, "put wal_dir on a dedicated local SSD")


def _by_machine(reports: _Reports) -> list[dict[str, Mapping[str, float]]]:
    """Group the figures of processes, by address, for each supervisor. Its processes share a host and a client port."""
    machines: dict[tuple[str, int], dict[str, Mapping[str, float]]] = {}
    for row, report in reports:
        host, ports = parse_host_ports(row.node)
        machines.setdefault((host, ports[-1]), {})[row.node] = report.machine
    return list(machines.values())


def _machine_findings(processes: Mapping[str, Mapping[str, float]]) -> Iterator[Finding]:
    """Check a machine's limits and memory once for all its processes."""
    machine = next(iter(processes.values()))
    files = machine.get("open_files_max", -1)
    if 0 <= files < OPEN_FILES_RECOMMENDED:
        description = f"its open file limit is {files:.0f}; each client connection uses one"
        action = f"ulimit -n {OPEN_FILES_RECOMMENDED}, or set LimitNOFILE= in the service unit"
        yield Finding(files < OPEN_FILES_MIN, description, action)
    total, free = machine.get("memory_bytes", 0), machine.get("memory_free_bytes", 0)
    if free < FREE_MEMORY_FRACTION_MIN * total:
        description = f"{free / MIB:.0f} of {total / MIB:.0f} MiB of memory are available on its machine"
        yield Finding.problem(description, "lower node_memory_mb, or stop other programs on that machine")
    if machine.get("backlog_max", BACKLOG_RECOMMENDED) < BACKLOG_RECOMMENDED:
        description = "bursts of connections may be refused"
        yield Finding.advice(description, f"sysctl -w net.core.somaxconn={BACKLOG_RECOMMENDED}")
    if any(process.get("ports_at_risk") for process in processes.values()):
        metas, datas, clients = zip(*(parse_host_ports(process)[1] for process in processes), strict=True)
        ports = f"{min(metas)}-{max(metas) + 1},{min(datas)}-{max(datas) + 1},{clients[0]}"
        description = "another program's outgoing connection may hold one of its ports when it restarts"
        yield Finding.advice(description, f"sysctl -w net.ipv4.ip_local_reserved_ports={ports} and the nodetool ports")


def group_findings(groups: nodetool.Groups) -> Iterator[LocatedFinding]:
    """Report groups without a leader and replicas with corrupt data."""
    present = [row for row in groups.groups if row.group >= 0]
    led = {row.group for row in present if row.role == "leader"}
    for group in sorted({row.group for row in present} - led):
        action = "start its stopped members; if they are lost, see docs/operations.md, A majority is dead"
        yield LocatedFinding(True, "", f"group {group} has no leader: its data cannot be read or written", action)
    for row in present:
        for text in row.corrupt:
            action = (
                "it is repaired within minutes if another replica is intact; if not, start any stopped replica, and "
                "see docs/recovery.md, A lost data file"
            )
            if text.endswith(NO_INTACT_COPY):
                action = (
                    "do not replace the node; put back the file, or accept the loss: see docs/recovery.md, "
                    "A lost data file"
                )
            elif sum(other.group == row.group for other in present) == 1:
                action = "start the group's other replicas; if it has none, see docs/recovery.md, A lost data file"
            yield LocatedFinding(True, row.node, f"corrupt data, group {row.group}: {text}", action)


def placement_findings(placement: nodetool.Placement) -> Iterator[Finding]:
    """Report the quorum risks in the response to `placement`. A risk is only advice if no rebalance can remove it."""
    by_kind: dict[tuple[str, bool], list[nodetool.Risk]] = {}
    for risk in placement.risks:
        by_kind.setdefault((risk.scope, risk.avoidable), []).append(risk)
    for (scope, avoidable), risks in by_kind.items():
        names = _format_names([risk.name for risk in risks])
        groups = sorted({group for risk in risks for group in risk.groups})
        stopped = ["the meta group"] * (0 in groups) + [f"group {group}" for group in groups if group]
        lost = f"{scope} {names}" if len(risks) == 1 else f"one of the {scope}s {names}"
        description = f"losing {lost} would lose a quorum ({_format_names(stopped)})"
        yield Finding(avoidable and not placement.changing, description, _remedy(placement, scope, avoidable))
    unzoned = [str(row.id) for row in placement.nodes if not row.zone]
    if 0 < len(unzoned) < len(placement.nodes):
        description = f"some nodes have no zone, and count as one zone together ({_format_names(unzoned)})"
        yield Finding.advice(description, "set node_zone on them, restart them, then run iotdb nodetool rebalance")


def _remedy(placement: nodetool.Placement, scope: str, avoidable: bool) -> str:
    if not avoidable:
        if placement.replication < QUORUM_DOMAINS_MIN:
            return (
                f"run iotdb nodetool set-replication {QUORUM_DOMAINS_MIN}, with at least {QUORUM_DOMAINS_MIN} {scope}s"
            )
        return "add nodes on another host" if scope == "host" else "add nodes in another zone"
    if placement.changing:
        return "wait for the running membership change, which repairs this"
    remedy = "run iotdb nodetool rebalance"
    return remedy if placement.upgraded else f"upgrade all nodes, then {remedy}"


def _format_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(names[:NAMES_SHOWN_MAX]) + more


def _creation_gap_finding(gap: nodetool.CreationGap) -> Finding:
    """Report a user who may write data but not create its schema. This may be intended, so it is only advice."""
    user, queries = gap.user, gap.continuous_queries
    description = (
        f"user {user} may write data but not create all schema for it: MQTT messages that need it wait for a replay"
    )
    if queries:
        description += f", and these continuous queries wait if they need it: {', '.join(queries)}"
    grants = "; ".join(f"GRANT {grant} TO USER {tree_name(user)}" for grant in gap.missing)
    return Finding.advice(description, f"create the series in advance, or run: {grants}")


def _release(row: nodetool.MemberCheckup, version: str) -> str:
    """Name a node's release. Two releases report the version 0.2.0, and only their cluster levels differ."""
    return version if row.level is UNSET else f"{version} (cluster level {row.level})"


def _difference_findings(reports: _Reports) -> Iterator[Finding]:
    """Report releases, time zone rules and settings that differ between nodes."""
    versions = _nodes_by_value({row.node: _release(row, report.version) for row, report in reports})
    if len(versions) > 1:
        action = "upgrade the other nodes one at a time: docs/upgrading.md"
        yield Finding.advice(f"releases differ: {_format_values(versions)}", action)
    rules = _nodes_by_value({row.node: report.zone_rules for row, report in reports if report.zone_rules})
    if len(rules) > 1:
        description = f"time zone rules differ, so local times can depend on the queried node: {_format_values(rules)}"
        action = "install the same version of the Python package tzdata on all nodes, and restart them one at a time"
        yield Finding.problem(description, action)
    zones = _nodes_by_value({row.node: report.local_zone for row, report in reports if report.local_zone})
    if len(zones) > 1:
        description = f"the zone 'localtime' depends on the queried node: {_format_values(zones)}"
        yield Finding.advice(description, "give all machines the same time zone, or name a region in queries")
    keys = sorted({key for _, report in reports for key in report.settings})
    for key in keys:
        # During an upgrade, older nodes do not report new keys.
        values = _nodes_by_value({row.node: report.settings[key] for row, report in reports if key in report.settings})
        if len(values) > 1:
            action = "use the same property files everywhere; LOAD CONFIGURATION or a restart applies them"
            yield Finding.advice(f"{key} differs: {_format_values(values)}", action)


def _nodes_by_value(values: Mapping[str, str]) -> dict[str, list[str]]:
    nodes: dict[str, list[str]] = {}
    for node, value in values.items():
        nodes.setdefault(value, []).append(node)
    return nodes


def _format_values(values: Mapping[str, list[str]]) -> str:
    return "; ".join(f"{value} on {', '.join(nodes)}" for value, nodes in values.items())
