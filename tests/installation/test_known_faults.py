"""Each known fault is an expected failure. Once it is fixed, remove it from `KnownFault`."""

import pytest

from tests.installation.known_faults import KnownFault
from tests.installation.model import Violation
from tests.installation.plan import Plan, parse_rounds
from tests.installation.simulated import simulate

ROUNDS = {
    KnownFault.RENAMED_COLUMN: "rename_column:1,rename_column:2",
    KnownFault.RENAMED_TABLE: "rename_table:1,rename_table:2",
    KnownFault.DROPPED_TABLE: "drop_and_restore_table:1,drop_and_restore_table:2",
    KnownFault.MISSING_ROLE: ",".join(f"replace_account:{seed}" for seed in range(12)),
}


@pytest.mark.slow
@pytest.mark.xfail(raises=Violation, strict=True, reason="MQTT acknowledges readings that it does not store")
@pytest.mark.parametrize("fault", KnownFault, ids=lambda fault: fault.name)
def test_no_acknowledged_reading_is_lost(fault: KnownFault) -> None:
    outcome = simulate(Plan(1, 1, parse_rounds(ROUNDS[fault]), ("mqtt_lines", "mqtt_rule")), excused=())
    if outcome.promise in ("the table lacks rows", "the table has wrong rows"):
        raise Violation(fault, outcome.failure)
    assert not outcome.failure, outcome.report
