"""The meta state's backup schedule, with the outcome of its last run. See docs/design/backup.md."""

from __future__ import annotations

from msgspec import Struct, structs

from iotdb_cluster.common.retention import Retention


class ScheduledRun(Struct, frozen=True, omit_defaults=True):
    """The outcome of one run of the schedule on a node: a `snapshot`, or else an `error`."""

    node: int
    began_ms: int
    snapshot: str = ""
    error: str = ""
    prune_error: str = ""


class BackupSchedule(Struct, frozen=True, omit_defaults=True):
    """A repository to back up to at an interval, and to prune. It was set or resumed at the Unix time `since_ms`.

    Only a repository with the identity `repository_id` is written to. `node` is the first to be asked for a run.
    `revision` is the log index of the last change. It identifies the next run, so that each is recorded once.
    """

    repository: str
    repository_id: str
    interval_ms: int
    retention: Retention
    node: int
    since_ms: int
    is_paused: bool = False
    revision: int = 0
    due_ms: int = 0
    snapshot: str = ""  # of the last successful run, which began at `succeeded_ms`
    succeeded_ms: int = 0
    failures: int = 0  # since then
    error: str = ""
    pruned_ms: int = 0
    prune_error: str = ""

    def for_backup(self) -> BackupSchedule:
        """Return the schedule of a restored cluster, which may be a copy that must not touch the repository."""
        return BackupSchedule(self.repository, "", self.interval_ms, self.retention, 0, 0, is_paused=True)

    def replacing(self, earlier: BackupSchedule | None, index: int) -> BackupSchedule:
        """Return this schedule as of a log index. It inherits the last success in the same repository."""
        if earlier is None or earlier.repository_id != self.repository_id:
            return structs.replace(self, revision=index)
        return structs.replace(self, revision=index, snapshot=earlier.snapshot, succeeded_ms=earlier.succeeded_ms)

    def after(self, run: ScheduledRun, due_ms: int, index: int) -> BackupSchedule:
        """Return the schedule after a run that is recorded at a log index."""
        recorded = structs.replace(self, revision=index, due_ms=due_ms, error=run.error)
        if not run.snapshot:
            return structs.replace(recorded, failures=self.failures + 1)
        return structs.replace(
            recorded,
            node=run.node,
            snapshot=run.snapshot,
            succeeded_ms=run.began_ms,
            failures=0,
            pruned_ms=self.pruned_ms if run.prune_error else run.began_ms,
            prune_error=run.prune_error,
        )
