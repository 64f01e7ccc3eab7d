"""The record of refused clients is bounded, and safe to show."""

from iotdb_cluster.common.findings import REPORTED_MS
from iotdb_cluster.rpc.client_records import HOST_REFUSALS_MAX, NAME_CHARS_MAX, REFUSALS_MAX, ClientRecords


def test_a_host_with_changing_identifiers_displaces_only_itself() -> None:
    records = ClientRecords(lambda: 0)
    records.add_refusal("MQTT", "quiet:1", "password", "")
    for number in range(2 * REFUSALS_MAX):
        records.add_refusal("MQTT", f"noisy:{number}", "password", "", "user", str(number))
    assert [each.address for each in records.refusals()] == ["noisy"] * HOST_REFUSALS_MAX + ["quiet"]
    hosts = [f"host{number}" for number in range(2 * REFUSALS_MAX)]
    for host in hosts:
        records.add_refusal("MQTT", f"{host}:1", "password", "")
    assert [each.address for each in records.refusals()] == hosts[::-1][:REFUSALS_MAX]
    assert records.refusal_counts["MQTT", "password"] == 4 * REFUSALS_MAX + 1


def test_attempts_add_up_until_a_day_passes_without_one() -> None:
    times_ms = [0]
    records = ClientRecords(lambda: times_ms[-1])
    for _ in range(2):
        for port in (1, 2):
            records.add_refusal("MQTT", f"host:{port}", "other", "a\nb", "\ud800", "x" * 65_535)
        (refusal,) = records.refusals()
        assert (refusal.attempts, refusal.message, refusal.user) == (2, "a\\nb", "\\ud800")
        assert len(refusal.client_id) == NAME_CHARS_MAX
        times_ms.append(times_ms[-1] + REPORTED_MS)
        assert records.refusals() == []


def test_a_secret_in_the_wrong_field_is_not_listed() -> None:
    records = ClientRecords(lambda: 0)
    secret = "isk1_" + "a" * 27
    records.add_refusal("MQTT", "host:1", "other", f"no user {secret}", secret, secret)
    (refusal,) = records.refusals()
    assert (refusal.user, refusal.client_id, refusal.message) == ("isk1_***", "isk1_***", "no user isk1_***")
