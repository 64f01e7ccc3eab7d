"""Collects all metrics of a node on demand from the components that count them.

The components count in plain integers. A metric whose name ends in `_total` is a counter, which only grows while the
node runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from iotdb_cluster.backup.commands import BackupCommands
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.replicas import DataMachine, NodeContext
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.cluster.transport.link_messages import LinkState
from iotdb_cluster.common.cache import CacheStatistics, cache_statistics
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.coordinator.links.reports import LinkReport, SiteStatus, link_reports, site_statuses
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.operations.future_devices import FutureDevices
from iotdb_cluster.operations.pending_expiry import PendingExpiry
from iotdb_cluster.operations.readiness import Readiness
from iotdb_cluster.runtime.job_activity import JobActivity
from iotdb_cluster.tables.line_protocol.counters import ADJUSTMENTS, REMEDIES

type Sample = tuple[Sequence[str], "float | Durations"]


@dataclass(frozen=True, slots=True)
class Metric:
    """A Prometheus metric with a sample for each combination of `labels`. Its name omits the prefix `iotdb_`."""

    name: str
    help: str
    samples: Sequence[Sample]
    labels: Sequence[str] = ()


def _scalar(name: str, text: str, value: float | Durations) -> Metric:
    return Metric(name, text, [((), value)])


def not_serving_metrics() -> list[Metric]:
    """Return the metrics of a node that is not serving: only `up`, with the value 0."""
    return [_scalar("up", "1 while the node serves clients, else 0", 0)]


class MetricsCollector:
    """Collects the metrics of one node."""

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        coordinator: Coordinator,
        peers: NodePeers,
        version: str,
        future_devices: FutureDevices,
        readiness: Readiness,
        backups: BackupCommands,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._node = node
        self._maintenance = maintenance
        self._coordinator = coordinator
        self._peers = peers
        self._version = version
        self._future_devices = future_devices
        self._readiness = readiness
        self._backups = backups
        self._collectors: tuple[Callable[[], Iterable[Metric]], ...] = (
            self._node_metrics,
            self._certificate_metrics,
            self._client_metrics,
            self._statement_metrics,
            self._raft_metrics,
            self._log_metrics,
            self._storage_metrics,
            self._scrub_metrics,
            self._maintenance_metrics,
            self._metadata_metrics,
            self._rollup_metrics,
            self._alert_metrics,
            self._link_metrics,
            self._site_metrics,
            self._memory_metrics,
            self._cache_metrics,
            self._peer_metrics,
            self._health_metrics,
        )

    def collect(self) -> list[Metric]:
        """Return the current values of all metrics. Must be called on the node's event loop."""
        return [metric for collector in self._collectors for metric in collector()]

    def _led_machines(self) -> list[DataMachine]:
        groups, machines = self._node.driver.groups, self._node.machines
        return [machine for group_id, machine in machines.items() if group_id in groups and groups[group_id].leads]

    def _node_metrics(self) -> Iterator[Metric]:
        node, state = self._node, self._node.meta.state
        groups = node.driver.groups.values()
        yield _scalar("up", "1 while the node serves clients, else 0", 1)
        labels = ("version", "node", "cluster")
        label_values = (self._version, str(node.id), node.settings.cluster_name)
        text = "Always 1; the labels identify the release and the node"
        yield Metric("build_info", text, [(label_values, 1)], labels)
        yield _scalar("groups", "Raft groups with a replica on this node, including the meta group", len(groups))
        yield _scalar("groups_led", "Raft groups that this node leads", sum(group.leads for group in groups))
        yield _scalar("storage_groups", "Databases in the cluster", len(state.databases()))
        series = sum(machine.data.series_count() for machine in self._led_machines())
        text = "Time series whose schema this node leads; sum over all nodes for the cluster total"
        yield _scalar("series", text, series)
        median_ms = self._maintenance.gossip.median_clock_ms(node.registered)
        if median_ms is not None:
            text = "Offset of this node's clock from the median of all nodes (positive: ahead)"
            yield _scalar("clock_offset_seconds", text, (node.clock.machine.wall_ms() - median_ms) / 1000)
        pending = PendingExpiry(node).with_hidden_points()
        text = "Tables and databases with rows on this node that a shorter TTL or a clock step will erase"
        counts = [((cause,), float(sum(item.cause == cause for item in pending))) for cause in ("clock", "ttl")]
        yield Metric("expiry_pending", text, counts, ("cause",))
        backup, now_ms = state.backups.last, node.world.clock.wall_ms()
        age_s = float("inf") if backup is None else timing.age_ms(backup.taken_ms, now_ms) / 1000
        yield _scalar("backup_age_seconds", "Age of the cluster's last successful backup; +Inf if there is none", age_s)
        text = "Time for which the backup schedule has been overdue; 0 if it is on time or there is none"
        yield _scalar("backup_overdue_seconds", text, timing.overdue_ms(state.backup_schedule, now_ms) / 1000)
        text = "Backup repositories in which the last verification on this node found damage"
        yield _scalar("backup_damaged_repositories", text, len(self._backups.damaged_repositories))
        text = "Event loop lag; above 10 ms, something is blocking the loop"
        yield _scalar("event_loop_delay_seconds", text, node.driver.delays)
        yield _scalar("event_loop_tasks", "Pending event loop tasks", len(asyncio.all_tasks(self._loop)))
        tasks = [((pool,), float(count)) for pool, count in node.world.workers.open_tasks().items()]
        yield Metric("worker_tasks", "Tasks running on or queued for worker threads", tasks, ("pool",))

    def _certificate_metrics(self) -> Iterator[Metric]:
        configured = self._node.settings.credentials.configured_tls
        expiries = [
            ((file.setting,), float(certificate.expires_s))
            for tls in configured
            for file, certificate in tls.first_expiries()
        ]
        text = "Unix time at which the first certificate that was loaded for this configuration key expires"
        yield Metric("certificate_expiry_timestamp_seconds", text, expiries, ("setting",))
        failing = [((tls.setting,), float(bool(tls.renewal_failure))) for tls in configured]
        text = "1 if the files of this certificate have changed and cannot be loaded, else 0"
        yield Metric("certificate_renewal_failing", text, failing, ("setting",))

    def _metadata_metrics(self) -> Iterator[Metric]:
        node, cleanup = self._node, self._maintenance.cleanup
        schemas = [schema for machine in self._led_machines() for schema in machine.data.schemas().values()]
        scope = "of the databases and tables whose schema this node leads"
        yield _scalar("devices", f"Devices {scope}", sum(schema.tree.device_count() for schema in schemas))
        text = "Devices with points dated over 5 minutes ahead, in the groups that this node leads"
        yield _scalar("future_devices", text, self._future_devices.count())
        yield _scalar("partitions", f"Time partitions {scope}", sum(schema.partition_count for schema in schemas))
        yield _scalar("listed_shards", f"Shards {scope}", sum(len(schema.directory) for schema in schemas))
        shards = sum(len(machine.data.shards()) for machine in node.machines.values())
        yield _scalar("open_shards", "Shards with a replica on this node", shards)
        text = "Empty time partitions retired by this node"
        yield _scalar("retired_partitions_total", text, cleanup.retired_partitions)
        yield _scalar("removed_devices_total", "Expired devices removed by this node", cleanup.removed_devices)

    def _rollup_metrics(self) -> Iterator[Metric]:
        jobs, labels = self._coordinator.derived_jobs, ("view",)
        views = [
            ((progress.table.full_name,), progress) for progress in jobs.progress.values() if not progress.table.alert
        ]
        statuses = [(name, jobs.status(progress)) for name, progress in views]
        lags = [(name, status.lag_ms / 1000) for name, status in statuses]
        yield Metric("rollup_lag_seconds", "Age of the oldest change that a materialized view may lack", lags, labels)
        failing = [(name, float(progress.failure is not None)) for name, progress in views]
        yield Metric("rollup_failing", "1 if the last refresh of a materialized view failed, else 0", failing, labels)
        stuck = [(name, float(status.state == "STUCK")) for name, status in statuses]
        yield Metric("rollup_stuck", "1 if new rows cannot reach a materialized view, else 0", stuck, labels)
        gaps = [(name, float(jobs.gap_count(progress))) for name, progress in views]
        yield Metric("rollup_gaps", "Frozen time ranges in which a materialized view lacks changes", gaps, labels)
        for step in ("computed", "written"):
            rows = [(name, float(progress.counters[step])) for name, progress in views]
            yield Metric(f"rollup_{step}_rows_total", f"Rows of a materialized view {step} by refreshes", rows, labels)

    def _alert_metrics(self) -> Iterator[Metric]:
        jobs = self._coordinator.derived_jobs
        alerts = [
            ((progress.table.full_name,), progress) for progress in jobs.progress.values() if progress.table.alert
        ]
        lags = [(name, jobs.status(progress).lag_ms / 1000) for name, progress in alerts]
        yield Metric(
            "alert_lag_seconds", "Age of the oldest change that an alert may not have evaluated", lags, ("alert",)
        )
        failing = [(name, float(progress.failure is not None)) for name, progress in alerts]
        yield Metric("alert_failing", "1 if the last evaluation of an alert failed, else 0", failing, ("alert",))
        receivers = self._node.meta.state.receivers.all() if self._node.meta.leads else []
        is_failing = float(any(receiver.failing_since_ms for receiver in receivers))  # their names need a login
        yield Metric("receiver_failing", "1 if messages to any receiver fail, else 0", [((), is_failing)])

    def _link_metrics(self) -> Iterator[Metric]:
        reports = link_reports(self._node, self._coordinator.link_jobs.statuses(), ())
        now_ms = self._node.world.clock.wall_ms()

        def per_link(name: str, text: str, value: Callable[[LinkReport], float]) -> Metric:
            return Metric(f"link_{name}", text, [((item.link.name,), value(item)) for item in reports], ("link",))

        def lag_s(report: LinkReport) -> float:
            return max(0, now_ms - (report.status.complete_until_ms or report.link.created_ms)) / 1000

        def is_failing(report: LinkReport) -> bool:
            return report.status.state is LinkState.FAILING or any(table.error for table in report.status.tables)

        yield per_link("lag_seconds", "Age of the oldest change that the center may lack", lag_s)
        text = "Unix time before which the center has all changes; 0 until the first copy ends"
        yield per_link("complete_timestamp_seconds", text, lambda item: (item.status.complete_until_ms or 0) / 1000)
        yield per_link("interval_seconds", "The link's interval", lambda item: item.link.options.interval_ms / 1000)
        yield per_link("paused", "1 if the link is paused, else 0", lambda item: item.link.pause is not None)
        yield per_link("failing", "1 if the link or one of its tables needs a user's action, else 0", is_failing)
        yield per_link("held_deletes", "Rows whose deletion the center holds", lambda item: item.held_rows)
        text = "Time ranges whose rows expired before they were sent"
        yield per_link("gaps", text, lambda item: sum(len(ranges) for _, ranges in item.link.gaps))
        text = "Rows that the last verification found only at the center"
        yield per_link("surplus_rows", text, lambda item: sum(table.surplus_rows for table in item.status.tables))
        yield per_link("sent_bytes_total", "Bytes sent to the center", lambda item: item.status.sent_bytes)
        delays_s = dict.fromkeys((link.id for link in self._node.meta.state.links.all()), 0.0)
        for delay in self._maintenance.expiry.delays():
            delays_s[delay.link] = max(delays_s[delay.link], delay.delay_ms / 1000)
        samples = [((link.name,), delays_s[link.id]) for link in self._node.meta.state.links.all()]
        text = "Time since the oldest row expired that the groups led by this node keep for the link"
        yield Metric("link_expiry_delay_seconds", text, samples, ("link",))

    def _site_metrics(self) -> Iterator[Metric]:
        statuses = site_statuses(self._node, self._coordinator.sites.contacts())
        now_ms = self._node.world.clock.wall_ms()

        def per_site(name: str, text: str, value: Callable[[SiteStatus], float]) -> Metric:
            return Metric(f"site_{name}", text, [((item.site.name,), value(item)) for item in statuses], ("site",))

        def age_s(status: SiteStatus, time_ms: int | None) -> float:
            return max(0, now_ms - (time_ms or status.site.created_ms)) / 1000

        text = "Age of the oldest change of the site that this center may lack"
        yield per_site("lag_seconds", text, lambda item: age_s(item, item.complete_until_ms))
        text = "Unix time before which this center has all changes of the site; 0 until the first copy ends"
        yield per_site("complete_timestamp_seconds", text, lambda item: (item.complete_until_ms or 0) / 1000)
        yield per_site(
            "silence_seconds", "Time since the site's last request", lambda item: age_s(item, item.contact_ms)
        )
        yield per_site("interval_seconds", "The interval of the site's link", lambda item: item.interval_ms / 1000)
        yield per_site("problems", "Errors and gaps at either end, other than silence", lambda item: item.error_count)
        yield per_site("held_deletes", "Rows whose deletion waits for a decision", lambda item: item.held_rows)
        yield per_site("received_rows_total", "Rows that this node has received", lambda item: item.received_rows)
        yield per_site("received_bytes_total", "Bytes that this node has received", lambda item: item.received_bytes)

    def _client_metrics(self) -> Iterator[Metric]:
        service = self._coordinator.port.service
        called = {name: tally for name, tally in service.call_stats.by_method.items() if tally.count}
        counts: list[Sample] = []
        for name, tally in called.items():
            counts.append(((name, str(int(Status.SUCCESS))), tally.count - sum(tally.failures.values())))
            counts += [((name, str(int(code))), count) for code, count in tally.failures.items()]
        yield Metric("requests_total", "Completed client calls, by status code", counts, ("method", "status"))
        text = "Latency of client calls, from request to response"
        yield Metric(
            "request_duration_seconds", text, [((name,), durations) for name, durations in called.items()], ("method",)
        )
        yield _scalar("requests_open", "Entries proposed by this node and not yet applied", self._node.requests.open)
        yield _scalar("connections", "Open client connections", service.connections)
        yield _scalar("mqtt_connections", "MQTT clients that are logged in", service.client_records.mqtt_count)
        yield _scalar("postgres_sessions", "Open sessions of the PostgreSQL port", len(self._coordinator.backends))
        received, sent = service.traffic()
        yield _scalar("client_received_bytes_total", "Bytes received from clients", received)
        yield _scalar("client_sent_bytes_total", "Bytes sent to clients", sent)
        logins = self._coordinator.logins
        outcomes: list[Sample] = [(("accepted",), logins.accepted), (("refused",), logins.refused)]
        yield Metric("logins_total", "Password checks", outcomes, ("outcome",))
        refusals: list[Sample] = list(service.client_records.refusal_counts.items())
        yield Metric("refused_clients_total", "Refused connections and logins", refusals, ("interface", "reason"))
        messages: list[Sample] = [((key.name.lower(),), count) for key, count in service.published.outcomes.items()]
        text = "MQTT messages by outcome; only stored and rejected ones are acknowledged"
        yield Metric("mqtt_messages_total", text, messages, ("outcome",))
        rejections: list[Sample] = [((reason,), count) for reason, count in service.published.rejections.items()]
        yield Metric("mqtt_rejections_total", "MQTT messages with kept or dropped values", rejections, ("reason",))
        text = "Acknowledged MQTT messages, and their lines and values, by what has become of them"
        yield Metric("mqtt_inputs_total", text, service.published.fates.samples(), ("unit", "fate"))
        quotas = self._coordinator.mqtt.keeper.quotas
        yield _scalar(
            "mqtt_kept_messages", "MQTT messages of the whole cluster that wait for a replay", quotas.messages
        )
        shares: list[Sample] = [
            (("account",), quotas.share_of(quotas.largest_sender)),
            (("total",), quotas.total_share),
        ]
        yield Metric(
            "mqtt_kept_quota_ratio", "Used part of the fullest quota for kept MQTT messages", shares, ("quota",)
        )
        text = "Retained MQTT messages that a bridge sent again, and that added no rows"
        yield _scalar("mqtt_replays_total", text, service.published.replays)
        text = "Write requests with rows that can never be stored"
        rejected: list[Sample] = list(service.rejected_writes.final_counts.items())
        yield Metric("rejected_writes_total", text, rejected, ("interface", "reason"))
        lines = self._node.line_counters.counts
        for name, text, reasons in (
            ("influx_rejected_lines_total", "Lines of line protocol that were dropped", list(REMEDIES)),
            ("influx_adjusted_lines_total", "Lines that were stored under another name or tag", list(ADJUSTMENTS)),
        ):
            yield Metric(name, text, [((reason,), lines[reason]) for reason in reasons], ("reason",))

    def _statement_metrics(self) -> Iterator[Metric]:
        writer, queries = self._coordinator.writer, self._coordinator.queries
        yield _scalar("write_duration_seconds", "Latency of insert calls, excluding network I/O", writer.latencies)
        yield _scalar("rows_written_total", "Rows inserted through this node", writer.rows)
        yield _scalar("points_written_total", "Values inserted through this node", writer.points)
        text = "Query latency until the first rows, including failed queries"
        yield _scalar("query_duration_seconds", text, queries.latencies)
        yield _scalar("slow_queries_total", "Queries that took slow_query_threshold or longer", queries.slow_log.count)
        budget = self._node.query_budget
        yield _scalar("query_memory_bytes", "Memory that queries have reserved on this node", budget.reserved_bytes)
        refusals: list[Sample] = [((setting,), count) for setting, count in budget.refusals.items()]
        text = "Queries rejected by a memory limit, by configuration key"
        yield Metric("query_memory_refusals_total", text, refusals, ("setting",))
        watch = queries.memory_watch
        yield _scalar("queries_queued", "Queries that wait for memory or a worker", len(queries.queue.waiting))
        text = "Queries cancelled or restarted because of the resident memory"
        yield _scalar("query_memory_cancellations_total", text, watch.cancellations)
        text = "Idle results closed to free memory for queries"
        yield _scalar("idle_results_closed_total", text, watch.closed_results)
        yield _scalar("queries_running", "Queries that are running or have unread results", len(queries.running()))
        text = "Open scans of this node's replicas, for any node's queries"
        yield _scalar("open_cursors", text, self._maintenance.points.open_cursors)

    def _raft_metrics(self) -> Iterator[Metric]:
        """Yield the Raft metrics, with a sample for each group that has a replica on this node."""
        groups = [group for _, group in sorted(self._node.driver.groups.items())]

        def per_group(name: str, text: str, values: Iterable[float]) -> Metric:
            samples = [((str(group.id),), value) for group, value in zip(groups, values, strict=True)]
            return Metric(f"raft_{name}", f"{text}; group {META_GROUP} is the meta group", samples, ("group",))

        yield per_group("term", "Current Raft term; increases with each election", (group.raw.term for group in groups))
        yield per_group("commit_index", "Commit index of this replica", (group.raw.commit for group in groups))
        yield per_group("applied_index", "Applied index of this replica", (group.applied for group in groups))
        text = "Committed entries that this replica has not applied yet"
        yield per_group("lag_entries", text, (group.raw.commit - group.applied for group in groups))
        yield per_group("leader", "1 if this node leads the group", (group.leads for group in groups))
        text = "1 if this replica has a leader; a group without one is unavailable"
        yield per_group("has_leader", text, (bool(group.leader_node) for group in groups))
        text = "Proposals waiting to be committed and applied"
        yield per_group("proposals_open", text, (len(group.proposals) for group in groups))

    def _log_metrics(self) -> Iterator[Metric]:
        log = self._node.log
        text = "Latency of synced writes to the durable log; every client write waits for one"
        yield _scalar("log_sync_seconds", text, log.syncs)
        yield _scalar("log_written_bytes_total", "Bytes written to the durable log", log.bytes_written)
        text = "Size of the durable log, retained for lagging members and unflushed data"
        yield _scalar("log_pinned_bytes", text, log.bytes_pinned())
        yield _scalar("log_queue", "Submissions queued for the next write of the durable log", len(log.queue))

    def _storage_metrics(self) -> Iterator[Metric]:
        node, settings, checkpointer = self._node, self._node.settings, self._maintenance.checkpointer
        compaction = self._maintenance.compaction
        stores = [machine.data.store for machine in node.machines.values()]
        text = "Memory used by points not yet flushed to chunk files"
        yield _scalar("memtable_bytes", text, checkpointer.memory_bytes())
        text = "Memtable memory limit (memtable_memory_mb); above it, inserts wait and are then rejected"
        yield _scalar("memtable_max_bytes", text, settings.memtable_bytes_max)
        yield _scalar("flush_seconds", "Memtables flushed to chunk files", checkpointer.flushes)
        text = "Bytes of memtable memory flushed to chunk files"
        yield _scalar("flushed_bytes_total", text, checkpointer.flushed_bytes)
        text = "Memtables being flushed or queued for a flush"
        yield _scalar("flush_queue", text, sum(store.sealed_count() for store in stores))
        yield _scalar("compaction_seconds", "Compactions, each merging several chunk files into one", compaction.runs)
        yield _scalar("compaction_written_bytes_total", "Bytes written by compactions", compaction.written_bytes)
        text = "Size of the chunk files of earlier releases that await conversion"
        yield _scalar("outdated_file_bytes", text, compaction.outdated_bytes)
        groups = node.driver.groups
        yield _scalar(
            "damaged_units",
            "Shards whose files cannot be read on this node",
            sum(len(machine.damaged_shards(groups[key])) for key, machine in node.machines.items() if key in groups),
        )
        free: list[Sample] = [
            ((path,), node.world.files.free_bytes(path))
            for path in dict.fromkeys((*settings.data_paths, settings.wal_path))
        ]
        yield Metric("disk_free_bytes", "Free space on the file system of this directory", free, ("directory",))
        text = "Disk reserve; with less free space, inserts are rejected"
        yield _scalar("disk_reserve_bytes", text, settings.disk_free_min_bytes)
        text = "Snapshots being sent from this node to lagging replicas"
        yield _scalar("snapshots_sending", text, len(self._maintenance.sender.progress()))
        text = "Snapshots, slot moves, repairs, backups and restores that keep failing or wait for disk space"
        yield _scalar("transfers_stalled", text, len(node.copy_failures.stalled()))

    def _scrub_metrics(self) -> Iterator[Metric]:
        scrubber = self._maintenance.scrubber
        text = "Unix time at which this node last finished verifying all its files; 0 if it never has"
        yield _scalar("scrub_completed_timestamp_seconds", text, scrubber.progress.completed_ms / 1000)
        yield _scalar("scrub_overdue", "1 if that was more than two scrub intervals ago", int(scrubber.is_overdue))
        yield _scalar("scrub_read_bytes_total", "Bytes that scrubbing has verified", scrubber.checks.read_bytes)
        yield _scalar("scrub_repairs_total", "Damaged files for which scrubbing has started a repair", scrubber.repairs)
        text = "Shards, checkpoints and logs with damage that scrubbing cannot repair"
        yield _scalar("scrub_unrepaired", text, len(scrubber.progress.unrepaired))

    def _maintenance_metrics(self) -> Iterator[Metric]:
        clock = self._node.world.clock

        def per_job(suffix: str, text: str, value: Callable[[JobActivity], float]) -> Metric:
            samples = [((name,), value(activity)) for name, activity in self._node.runner.activities.items()]
            return Metric(f"maintenance_{suffix}", text, samples, ("name",))  # Prometheus sets the label `job` itself

        def success_s(job: JobActivity) -> float:
            return 0 if job.success_ms is None else (clock.wall_ms() - clock.monotonic_ms() + job.success_ms) / 1000

        yield per_job("overdue", "1 if the job is blocked or keeps failing, else 0", lambda job: bool(job.delays()))
        text = "Unix time at which the job last ended a round with nothing failing; 0 if it has not since the start"
        yield per_job("success_timestamp_seconds", text, success_s)
        yield per_job("failures_total", "Failed attempts of the job", lambda job: job.failures)
        yield per_job("busy_seconds_total", "Running time of the job, without pauses", lambda job: job.busy_ms / 1000)
        yield _scalar("task_failures_total", "Unexpected failures of background tasks", self._node.tasks.failure_count)

    def _memory_metrics(self) -> Iterator[Metric]:
        memory = self._node.memory
        yield _scalar("memory_limit_bytes", "Memory limit of the process", memory.limit_bytes)
        budget = memory.root.limit() if memory.limit_bytes else 0
        yield _scalar("memory_budget_bytes", "The part of the memory limit that the accounts share", budget)
        used: list[Sample] = [((account.name,), account.measure()) for account in memory.root.leaves()]
        yield Metric("memory_account_bytes", "Memory held by this account of the budget", used, ("account",))
        text = "Bytes evicted from caches and the log's memory to stay within the budget"
        yield _scalar("memory_reclaimed_bytes_total", text, self._maintenance.memory_pressure.reclaimed_bytes)

    def _cache_metrics(self) -> Iterator[Metric]:
        stores = [machine.data.store for machine in self._node.machines.values()]
        text = "Memory used to cache indexes and decoded pages of chunk files"
        yield _scalar("file_cache_bytes", text, sum(store.cached_bytes() for store in stores))
        caches = cache_statistics()

        def per_cache(suffix: str, text: str, value: Callable[[CacheStatistics], int]) -> Metric:
            samples = [((name,), value(totals)) for name, totals in caches.items()]
            return Metric(f"cache_{suffix}", text, samples, ("cache",))

        yield per_cache("hits_total", "Lookups that found an entry", lambda totals: totals.hits)
        yield per_cache("misses_total", "Lookups that found no entry", lambda totals: totals.misses)
        yield per_cache("evictions_total", "Entries removed to stay within the limit", lambda totals: totals.evictions)
        yield per_cache("entries", "Entries in the cache", lambda totals: totals.entries)
        yield per_cache("bytes", "Estimated size; 0 if the cache limits only its entries", lambda totals: totals.bytes)

    def _health_metrics(self) -> Iterator[Metric]:
        text = "Raft groups of the cluster of which no majority responds to this node"
        yield _scalar("groups_without_quorum", text, len(self._readiness.groups_without_quorum()))
        state = self._node.meta.state
        causes = [(("read_only",), float(state.read_only)), (("restore",), float(state.excludes_writers))]
        yield Metric("writes_suspended", "1 while the cluster refuses all writes for this cause", causes, ("cause",))

        links = self._maintenance.links
        round_trips = [
            ((str(peer),), links.round_trip_ms(peer) / 1000) for peer in links.peers() if links.is_open(peer)
        ]
        text = "Sustained round-trip time to a reachable peer, including the lag of both event loops"
        yield Metric("peer_round_trip_seconds", text, round_trips, ("peer",))
        symptoms = self._maintenance.health.symptoms()
        samples = [((str(row.node), str(row.cause), str(row.peer or "")), 1) for row in symptoms]
        text = "1 for each member whose disk, CPU, network or link to a peer is much slower than the majority's"
        yield Metric("sick", text, samples, ("member", "cause", "peer"))

    def _peer_metrics(self) -> Iterator[Metric]:
        members = [node.id for node in self._node.meta.state.nodes if node.id != self._node.id]
        traffic = {node: self._peers.traffic(node) for node in members}

        def per_peer(name: str, text: str, values: Iterable[float]) -> Metric:
            samples = [((str(node),), value) for node, value in zip(traffic, values, strict=True)]
            return Metric(f"peer_{name}", text, samples, ("peer",))

        peers = traffic.values()
        yield per_peer("connected", "1 if this node is connected to the peer", (peer.connected for peer in peers))
        text = "Bytes sent on this node's outgoing connections to the peer"
        yield per_peer("sent_bytes_total", text, (peer.sent for peer in peers))
        text = "Bytes received on this node's outgoing connections to the peer"
        yield per_peer("received_bytes_total", text, (peer.received for peer in peers))
        yield per_peer("unsent_bytes", "Bytes queued for the peer", (peer.unsent for peer in peers))
        yield per_peer("calls_open", "Calls awaiting a response from the peer", (peer.calls for peer in peers))
        text = "Raft message batches dropped because the peer was disconnected or its send queue was full"
        yield per_peer("dropped_total", text, (peer.dropped for peer in peers))
