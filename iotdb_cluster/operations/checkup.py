"""Collects the data for `iotdb doctor`: each member's machine, disk, clock, settings and connectivity."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass

from msgspec import UNSET

from iotdb_cluster.auth import GroupedPrivilege
from iotdb_cluster.backup.findings import backup_findings
from iotdb_cluster.cluster.config import comparable_values
from iotdb_cluster.cluster.maintenance import Maintenance, scrub_duration_findings
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, NodePeers, messages
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, SystemFault
from iotdb_cluster.common.findings import PROBLEM_MS, Finding
from iotdb_cluster.common.limits import CHECKUP_SYNC_MS_MAX, CHECKUP_SYNCS_MAX, KIB, PEER_BACKOFF_MS_MAX
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.common.zone_rules import load_all_rules, local_region_name
from iotdb_cluster.coordinator.corrections.findings import correction_findings
from iotdb_cluster.coordinator.undo.findings import undo_findings
from iotdb_cluster.meta import MetaState, NodeRecord
from iotdb_cluster.operations.client_listing import ClientListing
from iotdb_cluster.operations.failed_tasks import failed_task_findings
from iotdb_cluster.operations.future_devices import FutureDevices
from iotdb_cluster.operations.link_health import check_links
from iotdb_cluster.operations.overdue_jobs import overdue_job_findings
from iotdb_cluster.operations.sickness_report import SicknessReport
from iotdb_cluster.operations.stored_shards import measure_shards, shard_memory_findings
from iotdb_cluster.rpc.published_messages import PublishedMessages
from iotdb_cluster.rpc.rejected_writes import RejectedWrites
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import Glob, split_path
from iotdb_cluster.sql.names import display_path

CALL_TIMEOUT_MS = 3 * CHECKUP_SYNC_MS_MAX
MEASUREMENT_MS_MAX = 2 * CHECKUP_SYNC_MS_MAX  # a node whose disk hangs must still send its report
RECONNECT_MS = 2 * PEER_BACKOFF_MS_MAX
TEST_FILE = "doctor.tmp"  # the log removes files of this kind when it is opened
TOPICS_SHOWN_MAX = 10
_WITHOUT_RULE = "create a rule for the topic on the console's MQTT page, or correct the cause; see docs/mqtt.md"
# Advice, because the mode is set on purpose, and scripts check the exit code of `iotdb doctor` during maintenance.
_READ_ONLY = Finding.advice("the cluster is read-only and refuses all writes", "to end that, run SET SYSTEM TO RUNNING")
_SEARCH_UNFINISHED = Finding.advice("its search for points dated in the future is still running", "check again later")
_BLOCK = bytes(4 * KIB)


@dataclass(eq=False, repr=False)
class Checkup:
    """Serves the nodetool command `checkup`. `machine()` returns figures on the machine and process, by name."""

    _node: NodeContext
    _peers: NodePeers
    _version: str
    _machine: Callable[[], Mapping[str, float]]
    _warnings: Callable[[], Awaitable[list[Finding]]]
    _placement: Callable[[nodetool.GetPlacement], Awaitable[nodetool.Placement]]
    _sickness: SicknessReport
    _published: PublishedMessages
    _kept_findings: Callable[[], Awaitable[list[Finding]]]
    _rejected: RejectedWrites
    _maintenance: Maintenance
    _clients: ClientListing
    _future_devices: FutureDevices
    _message_findings: Callable[[], Iterator[Finding]]

    def __post_init__(self) -> None:
        self._measurement: asyncio.Task[list[float]] | None = None
        self._measurement_began_ms = 0.0
        self.commands = [nodetool.RunCheckup.served_by(self._run)]
        self._node.calls.serve(messages.CHECKUP, self._serve_report)
        self._node.calls.serve(messages.CLOCK, self._serve_clock)

    async def _run(self, _: nodetool.RunCheckup) -> nodetool.ClusterCheckup:
        nodes = await self._check_members()
        placement = await self._placement(nodetool.GetPlacement())
        gaps = _creation_gaps(self._node.meta.state)
        checkup = nodetool.ClusterCheckup(nodes, gaps, placement, self._sickness.findings())
        now_ms = self._node.world.clock.wall_ms()
        checkup.backups = [finding.at("") for finding in backup_findings(self._node.meta.state, now_ms)]
        if self._node.meta.state.links or self._node.meta.state.sites:
            checkup.replication = await check_links(self._node)
        return checkup

    async def _check_members(self) -> list[nodetool.MemberCheckup]:
        """Collect all reports. If a running node is not connected, do so again, because it may have just started."""
        members = self._node.meta.state.nodes
        rows = await asyncio.gather(*map(self._check_member, members))
        running = {row.id for row in rows if row.report}
        if all(running.isdisjoint(row.report.unreached) for row in rows if row.report):
            return rows
        await asyncio.sleep(RECONNECT_MS / 1000)
        return await asyncio.gather(*map(self._check_member, members))

    async def _check_member(self, member: NodeRecord) -> nodetool.MemberCheckup:
        row = nodetool.MemberCheckup(member.id, member.address.text, str(member.state), member.level)
        clock = self._node.clock.machine
        timeout_ms = self._node.calls.patience_ms(CALL_TIMEOUT_MS)
        try:
            began_ms = clock.monotonic_ms()
            remote_ms = await self._node.send(member.id, messages.CLOCK, None, timeout_ms)
            half_ms = (clock.monotonic_ms() - began_ms) / 2
            row.clock_offset_ms = round(remote_ms + half_ms - clock.wall_ms())
            row.report = await self._node.send(member.id, messages.CHECKUP, None, timeout_ms)
        except CallerError as error:
            row.failure = error.message
        return row

    async def _serve_clock(self, _: None, __: Deadline) -> int:
        return self._node.clock.machine.wall_ms()

    async def _serve_report(self, _: None, __: Deadline) -> nodetool.CheckupReport:
        node, settings = self._node, self._node.settings
        sync_ms, kept, is_searched = await asyncio.gather(
            self._sync_ms(),
            self._kept_findings(),
            completes_within(self._future_devices.refresh(), MEASUREMENT_MS_MAX),
        )
        stored = measure_shards(node)
        others = [member.id for member in node.meta.state.nodes if member.id != node.id]
        problems = {other: problem for other in others if (problem := self._peers.problem(other)) is not None}
        return nodetool.CheckupReport(
            version=self._version,
            sync_ms=sync_ms,
            disk_free_bytes=min(map(node.world.files.free_bytes, (*settings.data_paths, settings.wal_path))),
            disk_reserve_bytes=settings.disk_free_min_bytes,
            unreached=[other for other in others if other not in problems and not self._peers.traffic(other).connected],
            machine=dict(self._machine()),
            settings=comparable_values(settings),
            warnings=[WarningText(problem.sentence) for problem in await self._warnings()],
            findings=[
                *(
                    Finding.problem(f"cannot reach node {other}: {what}", do)
                    for other, (_, what, do) in problems.items()
                ),
                *([_READ_ONLY] if node.meta.state.read_only and node.meta.leads else []),
                *self._rejected.findings(),
                *self._clients.findings(),
                *self._future_devices.findings(),
                *([] if is_searched else [_SEARCH_UNFINISHED]),
                *node.line_counters.findings(node.world.clock.monotonic_ms()),
                *kept,
                *_mqtt_findings(node, self._published),
                *_rule_findings(node, self._published),
                *_new_device_findings(node),
                *correction_findings(node),
                *undo_findings(node),
                *self._message_findings(),
                *self._maintenance.comparison.findings(),
                *(finding for machine in node.machines.values() for finding in machine.damage.findings()),
                *node.copy_failures.findings(),
                *self._maintenance.scrubber.findings(),
                *scrub_duration_findings(stored.shards, stored.file_bytes, settings),
                *shard_memory_findings(stored.shards, node.memory.limit_bytes),
                *self._maintenance.compaction.findings(),
                *overdue_job_findings(node),
                *failed_task_findings(node),
            ],
            zone_rules=await node.world.workers.run(load_all_rules, pool=Pool.SHORT),
            local_zone=local_region_name(),
            scrubbed_ms=self._maintenance.scrubber.progress.completed_ms,
            outliers=self._maintenance.comparison.outliers() or UNSET,
            shards=stored.shards,
            file_bytes=stored.file_bytes,
        )

    async def _sync_ms(self) -> float | None:
        """Return the median duration of a test sync, the time so far if the test hangs, or None if it fails."""
        world = self._node.world
        measurement = self._measurement
        if measurement is None or measurement.done():  # concurrent checkups share one, or they would distort it
            work = world.workers.run(self._measure_syncs, pool=Pool.SYNC)
            measurement = self._measurement = self._node.tasks.start(work, "disk test")
            self._measurement_began_ms = world.clock.monotonic_ms()
        await asyncio.wait([measurement], timeout=MEASUREMENT_MS_MAX / 1000)
        if not measurement.done():
            return world.clock.monotonic_ms() - self._measurement_began_ms
        durations_ms = sorted(measurement.result())
        return durations_ms[len(durations_ms) // 2] if durations_ms else None

    def _measure_syncs(self) -> list[float]:
        """Return the durations, in ms, of several synced writes in the log's directory, up to the first failure."""
        files, now_ms = self._node.world.files, self._node.world.clock.monotonic_ms
        path = posixpath.join(self._node.settings.wal_path, TEST_FILE)
        durations_ms: list[float] = []
        end_ms = now_ms() + CHECKUP_SYNC_MS_MAX
        try:
            with closing(files.open(path, create=True)) as file:
                while len(durations_ms) < CHECKUP_SYNCS_MAX and now_ms() < end_ms:
                    began_ms = now_ms()
                    file.write(len(durations_ms) * len(_BLOCK), _BLOCK)
                    file.sync()
                    durations_ms.append(now_ms() - began_ms)
            files.remove(path)
        except OSError, SystemFault:  # such as a full disk, which the other figures show
            return durations_ms
        return durations_ms


def _mqtt_findings(node: NodeContext, published: PublishedMessages) -> Iterator[Finding]:
    """Yield findings for the latest rejected topics, and one for all others."""
    rule_for = node.meta.state.mqtt_rules.topics.match
    now_ms = node.world.clock.wall_ms()
    topics = sorted(published.rejected_topics(), key=lambda rejected: rejected.precedes(rule_for(rejected.topic)))
    shown = topics[:TOPICS_SHOWN_MAX]
    for rejected in shown:
        rule = rule_for(rejected.topic)
        if rule is None:
            remedy = _WITHOUT_RULE
        elif rejected.precedes(rule):
            remedy = f"the rule '{rule.name}' was created since then; SHOW MQTT RULES has its counts"
        else:
            remedy = f"correct the cause, or replace the rule '{rule.name}'; SHOW MQTT REJECTIONS has a sample"
        age_ms = max(now_ms - rejected.last_ms, 0)
        error = printable(rejected.error)
        summary = f"{count_of(rejected.messages, 'MQTT messages')} rejected on the topic {rejected.topic!r}"
        description = f"{summary}; last {age_ms // 60_000} min ago, from {rejected.sender}: {error}"
        yield Finding(age_ms < PROBLEM_MS and not rejected.precedes(rule), description, remedy)
    if len(topics) > len(shown):
        others = published.dropped - sum(rejected.messages for rejected in shown)
        yield Finding.advice(
            f"{count_of(others, 'more MQTT messages')} rejected", "SHOW MQTT REJECTIONS lists the topics"
        )


def _rule_findings(node: NodeContext, published: PublishedMessages) -> Iterator[Finding]:
    """Yield advice on the rules whose messages have no errors, but probably give fewer values than intended."""
    current = {(rule.name, rule.created_ms) for rule in node.meta.state.mqtt_rules.all()}
    for counts in published.rule_counts():
        if (counts.name, counts.created_ms) not in current:
            continue
        if counts.ignored and not counts.stored:
            description = f"the MQTT rule '{counts.name}' has ignored {count_of(counts.ignored, 'messages')}"
            remedy = "check its options 'fields' and 'ignore' with PREVIEW MQTT RULE"
            yield Finding.advice(f"{description} and stored none", remedy)
        if counts.diverted:
            description = f"{count_of(counts.diverted, 'messages')} of the MQTT rule '{counts.name}' used columns"
            remedy = "query those columns too, or choose the types: docs/mqtt-rules.md, Columns and types"
            yield Finding.advice(f"{description} with a suffix; for example, {counts.last_diversion}", remedy)
        if counts.replaced:
            description = f"{count_of(counts.replaced, 'messages')} of the MQTT rule '{counts.name}' replaced values"
            remedy = "unless they are corrections, add a tag or send finer times; SHOW MQTT RULES has an example"
            yield Finding.advice(f"{description} with the same time and tags", remedy)


def _creation_gaps(state: MetaState) -> list[nodetool.CreationGap]:
    """Return the users who may write but not create series, with their missing grants and continuous queries."""
    gaps = []
    for user in state.auth.users_with_grouped_grants():
        missing = list(dict.fromkeys(_missing_grants(state, user)))
        if missing:
            queries = [query.name for query in state.continuous.all() if query.user == user]
            gaps.append(nodetool.CreationGap(user, missing, queries))
    return gaps


def _missing_grants(state: MetaState, user: str) -> Iterator[str]:
    auth = state.auth
    for pattern in auth.granted_patterns(user, GroupedPrivilege.WRITE_DATA):
        if not pattern.endswith(".**"):  # a grant on one series has never allowed creating it
            continue
        if not auth.may_auto_create(user, "CREATE_TIMESERIES", pattern):
            yield f"WRITE_SCHEMA ON {display_path(pattern)}"
        if state.database_of(pattern) is None and not auth.may_auto_create(user, "SET_STORAGE_GROUP", pattern):
            yield "MANAGE_DATABASE ON root.**"
        glob = Glob.parse(pattern)
        templated = any(glob.touches(split_path(path)) for path in state.templates.paths)
        if templated and not auth.may_auto_create(user, "EXTEND_TEMPLATE", pattern):
            yield "EXTEND_TEMPLATE ON root.**"


def _new_device_findings(node: NodeContext) -> Iterator[Finding]:
    state = node.meta.state
    now_ms = node.world.clock.monotonic_ms()
    return node.new_devices.findings(now_ms, state.tables.all_tables(), lambda user: bool(state.auth.tag_grants(user)))
