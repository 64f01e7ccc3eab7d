"""After each routine change, a repair and a replay give exactly the readings that MQTT has acknowledged."""

import pytest

from tests.installation.plan import Plan, parse_rounds
from tests.installation.simulated import simulate

ROUNDS = {
    "renames": "rename_column:1,rename_column:2,rename_column:3+crash:1,rename_table:1,rename_table:2+crash:2",
    "drops": "drop_and_restore_table:1,drop_and_restore_table:2+crash:1",
    "renamed_drops": "rename_table:3,rename_column:1,rename_column:2,rename_column:3,drop_and_restore_table:4",
    "grants": "grant_late:1+forge:1,grant_late:2+crash:1,replace_account:1,replace_account:2",
    "new_fields": "send_new_field:1+crash:1,send_pulse_and_garbage:1+blackout:1,restore_waiting_messages:1",
}


@pytest.mark.slow
@pytest.mark.parametrize("subject", ROUNDS)
def test_no_acknowledged_reading_is_lost(subject: str) -> None:
    outcome = simulate(Plan(9, 1, parse_rounds(ROUNDS[subject]), ("mqtt_lines", "mqtt_rule")))
    assert not outcome.failure, outcome.report
    assert outcome.counts["replayed"]
