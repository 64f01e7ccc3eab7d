"""The meta group's MQTT records against a list of records."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState, commands, mqtt_records
from iotdb_cluster.meta.mqtt_records import KEY_BYTES, VALUE_BYTES, RecordChange, RecordKind
from tests.support.meta_model import Meta, apply

ACCOUNTS = {"root": "", "anna": "aa", "bert": "bb"}
LIMIT = 12


def with_users() -> MetaState:
    state = Meta.founded().state
    for user in "anna", "bert":
        apply(state, commands.CreateUser(user, f"scrypt$1$1${ACCOUNTS[user]}$h"))
    return state


def test_records_follow_their_conditions_and_limit_also_across_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mqtt_records, "SESSIONS_MAX", LIMIT)
    state, rng = with_users(), random.Random(1)
    model: list[tuple[str, bytes, bytes]] = []  # oldest first
    values = [b"", b"a" * VALUE_BYTES, b"b" * VALUE_BYTES]
    for _ in range(1_000):
        user, key = rng.choice(list(ACCOUNTS)), bytes([rng.randrange(10)]) * KEY_BYTES
        value, expected = rng.choice(values), rng.choice([b"", *values])
        account = "dropped" if rng.random() < 0.1 else ACCOUNTS[user]
        apply(
            state, commands.ChangeMqttRecords((RecordChange(RecordKind.SESSION, user, key, value, account, expected),))
        )
        if account != "dropped" and (not expected or (user, key, expected) in model):
            model = [record for record in model if record[:2] != (user, key)] + [(user, key, value)] * bool(value)
        if len(model) > LIMIT:
            _, largest = max((count, name) for name, count in Counter(name for name, _, _ in model).items())
            model.remove(next(record for record in model if record[0] == largest))
        if rng.random() < 0.1:
            state = MetaState.load(state.dump())
        assert sorted(state.mqtt_records[RecordKind.SESSION].items()) == sorted(model)


def test_a_command_with_a_malformed_record_changes_nothing() -> None:
    state = with_users()
    valid = RecordChange(RecordKind.RETAINED, "root", b"k" * KEY_BYTES, b"v" * VALUE_BYTES)
    with pytest.raises(CallerError, match="wrong size"):
        apply(state, commands.ChangeMqttRecords((valid, RecordChange(RecordKind.RETAINED, "root", b"k", b""))))
    assert not state.mqtt_records
    assert b"mqtt" not in state.dump()
