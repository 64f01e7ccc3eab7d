"""The procedure of the upgrade notes finds replicas that an earlier release has let diverge, and saves each version."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.raft import Entries
from tests.simulator.nodes import node_address, node_name
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

DATABASES = ("plant", "fleet", "grid", "farm", "meters", "lab")  # in several groups


class ReplacingTrial(Trial):
    """A simulated cluster in which node 4 replaces node 2."""

    def settings(self, number: int) -> Settings:
        return replace(super().settings(number), replaces=2 if number == 4 else 0)


@contextmanager
def missed_by(trial: Trial, *nodes: int) -> Iterator[None]:
    """Make the replicas of some nodes apply empty entries, as if their logs had others at the same positions."""

    def apply_empty(apply: Any, entries: Entries) -> Any:
        return apply(Entries(entries.first, entries.terms, entries.kinds, [b""] * len(entries)))

    with ExitStack() as patches:
        for group in (group for node in nodes for group in trial.nodes[node].replicas()):
            patches.enter_context(patch.object(group.machine, "apply", partial(apply_empty, group.machine.apply)))
        yield
        trial.simulation.run_until(1_000)


def odd_nodes(trial: Trial, command: str) -> set[str]:
    """Return the nodes that have a digest which no other replica of its group has."""
    odd = set()
    for row in trial.send_command(1, command)["groups"]:
        counts = Counter(row["digests"].values())
        assert row["equal"] == (len(counts) == 1)
        odd |= {node for node, digest in row["digests"].items() if counts[digest] == 1}
    return odd


def content(trial: Trial) -> tuple[set[tuple[str, int]], set[str]]:
    sql = SqlSession(trial, tables=False)
    points = {
        (name, time) for name in DATABASES for time, _ in trial.run(trial.client(1).points(f"root.{name}.d.v")).items()
    }
    return points, {row[0] for row in sql("SHOW DATABASES")}


def saved_version(trial: Trial, node: int) -> tuple[set[tuple[str, int]], set[str]]:
    job = run_job(trial, "backup", node, directory="/backup", local_replicas=True)
    assert job["result"]["replicas_of"] == node
    with target_with(dict(files_below(trial.disk(node), "/backup"))) as target:
        assert not run_job(target, "restore")["failure"]
        return content(target)


@pytest.mark.slow
def test_diverged_replicas_are_found_saved_and_replaced() -> None:
    with ReplacingTrial(1, **SETTINGS | {"replication": 3}) as trial:
        for name in DATABASES:
            trial.execute(f"INSERT INTO root.{name}.d(timestamp, v) VALUES (1, 1.5)")
        trial.simulation.run_until(1_000)
        assert odd_nodes(trial, "digest") == odd_nodes(trial, "meta-digest") == set()
        state = trial.state()
        owners = {name: state.owner_of_slot(state.slot_map.slot_of(f"root.{name}", 0))[0].id for name in DATABASES}
        followed = [name for name in DATABASES if trial.leader(owners[name]) != 2]
        common, databases = content(trial)
        assert followed
        with missed_by(trial, 2):
            for name in followed:
                trial.execute(f"INSERT INTO root.{name}.d(timestamp, v) VALUES (2, 2.5)")
            trial.execute("SET STORAGE GROUP TO root.late")
        complete = common | {(name, 2) for name in followed}, databases | {"root.late"}

        assert odd_nodes(trial, "digest") == odd_nodes(trial, "meta-digest") == {node_address(node_name(2)).text}
        assert saved_version(trial, 2) == (common, databases)
        refusal = run_job(trial, "backup", 2, repository="/repository", local_replicas=True)["failure"]
        assert "needs a DIRECTORY" in refusal

        trial.lose(2)
        trial.numbers.append(4)
        trial.add(4)
        trial.until_serving()
        trial.until(lambda: trial.state().node(2) is None and trial.state().change is None)
        assert odd_nodes(trial, "digest") == odd_nodes(trial, "meta-digest") == set()
        assert saved_version(trial, 4) == complete
