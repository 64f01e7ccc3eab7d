"""A node converts the files of earlier versions by itself, and reports what remains."""

from contextlib import ExitStack
from unittest.mock import patch

from iotdb_cluster.runtime.world import read_file
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.maintenance.scheduler import CompactionScheduler
from tests.cluster.maintenance.test_scrubbing import VALUES, filled, metric, paths_with, values
from tests.storage.old_files import WITHOUT_ROW_GROUPS, old_files
from tests.support.simulated_cluster import Trial


def versions(trial: Trial) -> set[int]:
    return {layout.HEADER.unpack_from(read_file(trial.disk(1), path))[1] for path in paths_with(trial, ".chunk")}


def test_old_files_are_reported_until_they_are_converted() -> None:
    with ExitStack() as cluster:
        with old_files(WITHOUT_ROW_GROUPS):
            trial = cluster.enter_context(filled(1, scrub_interval_ms=0))
        with patch.object(CompactionScheduler, "pick_conversion", return_value=None):
            trial.restart_all()
            trial.until(lambda: metric(trial, "outdated_file_bytes") > 0)
            (finding,) = trial.nodes[1].maintenance.compaction.findings()
            assert "1 MiB of data files await conversion" in str(finding)
            assert versions(trial) == {4}
        trial.until(lambda: metric(trial, "outdated_file_bytes") == 0)
        trial.until(lambda: versions(trial) == {layout.SUMMARIES_VERSION})
        assert not trial.nodes[1].maintenance.compaction.findings()
        assert values(trial) == VALUES
