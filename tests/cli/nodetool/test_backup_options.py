"""The durations and times of the backup commands, and the text that describes a schedule."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.cli.client import admin_client
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS
from tests.support.commands import run_iotdb

MARCH_MS = 1_772_353_800_000  # 2026-03-01T08:30:00Z


def run(monkeypatch: pytest.MonkeyPatch, words: str, response: dict[str, Any]) -> tuple[int, str, list[Any]]:
    """Run a command whose words are separated by `|`. Return its exit code, its output and its requests."""
    requests: list[Any] = []
    monkeypatch.setattr(admin_client, "send_admin_request", lambda _h, _p, sent, *_: requests.append(sent) or response)
    done = run_iotdb("nodetool", *words.split("|"))
    return done.returncode, done.stdout + done.stderr, requests


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        ("restore|--before|2026-03-01T08:30:00Z", {"before_ms": MARCH_MS}),
        ("restore|--before|2026-03-01 08:30:00 UTC", {"before_ms": MARCH_MS}),
        ("restore|--before|2026-03-01 09:30+01:00", {"before_ms": MARCH_MS}),
        ("restore|--before|2026-03-01 00:30:00,250-08:00", {"before_ms": MARCH_MS + 250}),
        ("prune|--keep-daily|7", {"keep_daily": 7}),
        ("prune|--keep-daily|7|--keep-within|0", {"keep_daily": 7, "keep_within_ms": 0}),
        ("set-schedule|--every|15m|--keep-within|3d", {"interval_ms": 900_000, "keep_within_ms": 259_200_000}),
        ("set-schedule|--keep-last|4|--keep-weekly|0", {"keep_last": 4, "dropped_rules": ["keep_weekly"]}),
        ("set-schedule|--keep-within|0|--yes", {"keep_within_ms": 0, "confirmed": True}),
        ("backup|--new-history", {"new_history": True}),
    ],
)
def test_options_become_milliseconds(monkeypatch: pytest.MonkeyPatch, words: str, fields: dict[str, int]) -> None:
    *_, requests = run(monkeypatch, f"{words}|--repository|/r", {"forming": True})
    assert requests[-1] == {"command": words.partition("|")[0], "repository": "/r", **fields}


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("restore|--before|2026-03-01 09:30", "add Z for UTC"),
        ("restore|--before|2026-03-01", "add Z for UTC"),
        ("restore|--before|", "expected a time such as"),
        ("restore|--before|1772353800", "--before"),
        ("restore|--before|2026-02-30T08:30Z", "expected a time such as"),
        ("restore|--before|1970-01-01T00:00Z", "later than 1970"),
        ("restore|--before|2026-03-01T08:30Z|--snapshot|x", "excludes --snapshot"),
        ("prune|--keep-within|48", "48h"),
        ("prune|--keep-within|", "48h"),
        ("set-schedule|--every|1.5h", "whole number"),
        ("set-schedule|--every|0s", "must not be 0"),
        ("set-schedule|--keep-last|-1", "--keep-last"),
        ("prune|--keep-last|0", "--keep-last"),
    ],
)
def test_a_bad_option_sends_nothing(monkeypatch: pytest.MonkeyPatch, words: str, error: str) -> None:
    exit_code, output, requests = run(monkeypatch, f"{words}|--repository|/r", {})
    assert (exit_code, error in output, requests) == (BAD_ARGUMENTS, True, []), output


def test_the_report_of_a_failing_schedule_has_its_age_and_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    retention = {"keep_last": 0, "keep_daily": 7, "keep_within_ms": 36 * 3_600_000}
    schedule = {"repository": "/r", "interval_ms": 900_000, "retention": retention, "node": 2, "paused": False}
    schedule |= {"overdue": True, "due_in_ms": 40_000, "waits_for": "", "snapshot": "S", "snapshot_age_ms": 10_800_000}
    schedule |= {"failures": 3, "error": "node 2: no room", "prune_error": "a verify is using /r"}
    assert run(monkeypatch, "schedule", {"schedule": schedule})[1].splitlines() == [
        "a backup every 15m to /r",
        "retention: --keep-daily 7 --keep-within 36h",
        "runs on node 2; another node takes over only if it finds the same repository",
        "last snapshot: S, 3 h old (OVERDUE)",
        "next backup: in 40 s",
        "3 failed attempts, the last with: node 2: no room",
        "the last prune failed: a verify is using /r",
    ]
