"""What `iotdb accounts revoke` concludes from the logins that simulated nodes remember, lose, or cannot report."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.cli.accounts.fleet import FleetAccounts
from iotdb_cluster.common.login_gaps import LoginGap
from iotdb_cluster.coordinator.access import login_history
from iotdb_cluster.runtime.world import read_file, replace_file
from tests.security.test_secrets import is_accepted
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

PATH = f"/data/system/{login_history.FILE_NAME}"


class Rotation:
    """Devices with the secrets `old` and `new`. It also stands in for the command's connection to node 1."""

    def __init__(self, trial: Trial, *users: str) -> None:
        self.trial = trial
        self.properties = SimpleNamespace(timestampPrecision=trial.settings(1).timestamp_precision)
        root = SqlSession(trial)
        root("CREATE ROLE devices")
        root(f"CREATE USERS {', '.join(users)} WITH ROLE devices")
        self.old, self.new = (dict(root(f"CREATE SECRET {name} FOR USER {', '.join(users)}")) for name in "ab")

    def log_in(self, user: str, secrets: dict[str, str], node: int = 1) -> None:
        self.trial.simulation.run_until(10)
        assert is_accepted(self.trial, user, secrets[user], node)

    def execute(self, text: str) -> Any:
        sql = SqlSession(self.trial)
        if not text.startswith("SHOW"):
            return sql.message(text)
        options = {"fetch_rows": 5_000, "timeout_ms": 0, "query_id": sql.service.next_query_id()}
        result = self.trial.run(sql.service.handler.execute(sql.session, text, "any", **options))
        batch = self.trial.run(result.fetch(5_000))
        page = SimpleNamespace(
            columns=[SimpleNamespace(cells=np.array(each.tolist(), object)) for each in batch.columns]
        )
        return SimpleNamespace(warnings=result.header.warnings, pages=lambda: [page])

    def revoke(self, *, is_forced: bool = False) -> dict[str, str]:
        """Return the reason for each skipped device, after checking that exactly those keep their old secret."""
        connection: Any = self
        fleet = FleetAccounts(connection)
        fleet.revoke_others(self.new, is_forced=is_forced)
        reasons = {user: reason for reason, users in fleet.skipped.items() for user in users}
        assert {user for user in self.old if len(self.trial.state().auth.secrets_of(user)) == 2} == reasons.keys()
        return reasons


@pytest.mark.parametrize("seed", range(3))
def test_after_power_cuts_exactly_the_devices_that_last_used_the_old_secret_are_skipped(seed: int) -> None:
    rng = random.Random(seed)
    users = [f"d{number}" for number in range(10)]
    with Trial(seed, 3) as trial:
        rotation = Rotation(trial, "unused", *users)
        uses_old = {}
        for _ in range(2):
            for user in rng.choices(users, k=20):
                uses_old[user] = rng.random() < 0.5
                rotation.log_in(user, rotation.old if uses_old[user] else rotation.new, rng.randint(1, 3))
            trial.simulation.run_until(login_history.ROTATION_SAVE_MS + 1_000)
            trial.restart_all()
        reasons = rotation.revoke()
        assert reasons.keys() == {user for user in uses_old if uses_old[user]}
        assert all("the last login used another" in reason for reason in reasons.values())


@pytest.mark.parametrize("precision", ["ms", "ns"])
def test_a_silent_node_holds_up_the_devices_that_have_not_logged_in_since(precision: str) -> None:
    with Trial(1, 3, timestamp_precision=precision) as trial:
        rotation = Rotation(trial, "elsewhere", "returned", "switched", "unused")
        rotation.log_in("returned", rotation.new)
        for user in ("elsewhere", "returned", "switched"):
            rotation.log_in(user, rotation.old, 3)
        trial.simulation.run_until(500)
        trial.crash(3)
        trial.simulation.run_until(8_000)
        rotation.log_in("switched", rotation.new, 2)
        reasons = rotation.revoke()
        assert reasons.keys() == {"elsewhere", "returned", "unused"}
        assert all("node 3 did not respond" in reason for reason in reasons.values())

        trial.restart(3)
        trial.until_serving()
        trial.simulation.run_until(3_000)
        assert rotation.revoke().keys() == {"elsewhere", "returned"}
        trial.crash(3)
        trial.simulation.run_until(3_000)
        assert rotation.revoke(is_forced=True) == {}


@pytest.mark.parametrize("loss", ["upgrade", "corrupt file", "removed node"])
def test_after_logins_are_lost_only_devices_that_were_seen_with_the_new_secret_are_revoked(loss: str) -> None:
    with Trial(1, 4 if loss == "removed node" else 1, replication=3 if loss == "removed node" else 1) as trial:
        rotation = Rotation(trial, "asleep", "awake")
        node = trial.numbers[-1]
        rotation.log_in("asleep", rotation.old, node)
        trial.simulation.run_until(1_000)
        if loss == "removed node":
            trial.lose(node)
            trial.send_command(1, "remove-node", target=node)
            trial.until(lambda: trial.state().is_removed_node(node), 300_000)
        else:
            if loss == "upgrade":
                trial.disk(1).remove(PATH)
                trial.disk(1).sync_directory("/data/system")
            else:
                replace_file(trial.disk(1), PATH, read_file(trial.disk(1), PATH)[:-1])
            trial.restart_all()
        rotation.log_in("awake", rotation.new)
        trial.simulation.run_until(1_000)
        trial.crash_and_restart(1, 100)
        trial.until_serving()
        trial.simulation.run_until(3_000)
        reasons = rotation.revoke()
        assert (list(reasons), "are forgotten" in reasons["asleep"]) == (["asleep"], True)


def test_a_restored_cluster_knows_that_it_lacks_the_logins() -> None:
    with Trial(1, 1, **SETTINGS) as source:
        rotation = Rotation(source, "asleep")
        rotation.log_in("asleep", rotation.old)
        run_job(source, "backup")
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as rotation.trial:
        assert not run_job(rotation.trial, "restore")["failure"]
        assert "are forgotten" in rotation.revoke()["asleep"]


def test_repeated_logins_write_nothing_and_the_file_forgets_revoked_secrets_and_dropped_users() -> None:
    with Trial(1, 1, **SETTINGS) as trial:
        rotation = Rotation(trial, "kept", "retired")
        for secrets in (rotation.old, rotation.new):
            for user in secrets:
                rotation.log_in(user, secrets)
        hashes = [secret.hashed.encode() for secret in trial.state().auth.secrets_of("kept")]
        assert rotation.revoke() == {}
        SqlSession(trial)("DROP USER retired")
        trial.simulation.run_until(login_history.ROTATION_SAVE_MS + 1_000)
        content = read_file(trial.disk(1), PATH)
        assert [text in content for text in (b"retired", *hashes)] == [False, False, True]

        with patch.object(login_history, "replace_file") as write:
            for _ in range(20):
                rotation.log_in("kept", rotation.new)
            trial.simulation.run_until(10_000)
        write.assert_not_called()


def test_a_full_disk_neither_refuses_logins_nor_loses_them() -> None:
    with Trial(1, 1, **SETTINGS) as trial:
        rotation = Rotation(trial, "asleep")
        with patch.object(login_history, "replace_file", side_effect=OSError(28, "No space left on device")):
            rotation.log_in("asleep", rotation.old)
            trial.simulation.run_until(1_000)
        trial.simulation.run_until(login_history.RETRY_MS)
        trial.restart_all()
        assert "the last login" in rotation.revoke()["asleep"]


def test_the_warnings_keep_the_form_that_released_commands_read() -> None:
    beginning = "LastLogin may lack logins up to 2023-11-14T22:13:20.007+00:00, because "
    silent = LoginGap(1_700_000_000_007, 12)
    assert silent.warning == f"{beginning}node 12 did not respond"
    for gap in (silent, LoginGap(1_700_000_000_007)):
        assert LoginGap.from_warning(gap.warning) == gap
    assert LoginGap.from_warning("another warning") is None
