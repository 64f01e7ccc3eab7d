"""Until all nodes are upgraded, the meta group gets nothing that the previous release would apply differently."""

from unittest.mock import patch

import pytest

from iotdb_cluster.meta import command_codec
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from tests.coordinator.mqtt.fleet import Fleet
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import NORTH, create_rooms
from tests.tables.tag_grants.test_reach import create_hourly
from tests.tables.tag_grants.test_shared_definitions import UNIT, USUAL, field, rooms, send_value
from tests.tables.tag_grants.test_statements import SWAP
from tests.tables.tag_grants.test_writes import OWN_UNIT

pytestmark = pytest.mark.slow
PREVIOUS_RELEASE = patch("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL)


def test_commands_have_no_field_of_the_new_level() -> None:
    decoding = patch.object(command_codec, "decode", wraps=command_codec.decode)
    with PREVIOUS_RELEASE, decoding as decode, Trial(1, nodes=1, **SETTINGS) as trial:
        root = create_rooms(trial)
        accounts = "CREATE USER acme 'secret'", "CREATE ROLE staff", "GRANT ROLE staff TO acme"
        grants = OWN_UNIT, "GRANT CREATE ON rooms TO ROLE staff", f"GRANT SELECT {NORTH} TO USER acme"
        for statement in *accounts, *grants:
            root(statement)
        acme = SqlSession(trial, user="acme")
        assert send_value(trial, acme, USUAL, 7) == []
        acme.insert("rooms", [UNIT, field("hum")], [(5, "acme", 1.0)])
        assert rooms(trial).spelling == "rooms"

        for statement in SWAP:
            root(statement)
        assert "may be another tag" in create_hourly(root, "hourly", "place", "site")
        run_job(trial, "backup")
        root("DROP DATABASE plant")
        assert "may be another tag" in str(run_job(trial, "restore", directory="/backup", database="plant"))

    log = b"".join(call.args[1] for call in decode.call_args_list)
    assert all(name in log for name in (b"DeclareLines", b"AddColumns", b"DefineRollup", b"publish_tables"))
    assert not [name for name in (b"limited_account", b"shares_claim", b"granted_tags") if name in log]


def test_new_kinds_of_definitions_are_restored_only_after_the_upgrade() -> None:
    with Trial(1, nodes=1, **SETTINGS) as source:
        kept, shared, renamed, held = (Fleet(source, form) for form in ("rule", "lines", "rule", "rule"))
        assert kept.publish({"b": 1.5}) + shared.publish({"a": 1.5}) == ["kept", "stored"]
        renamed.sql(f"ALTER TABLE {renamed.table} RENAME COLUMN site TO place")
        held.sql(
            f"CREATE MATERIALIZED VIEW {held.name}.hours AS SELECT window_start AS time, unit, sum(seconds) AS known "
            f"FROM HOLD(DATA => {held.table}, SIZE => '1 hour', MAX_AGE => '1 day') GROUP BY 1, 2"
        )
        run_job(source, "backup")
        files = dict(files_below(source.disk(1), "/backup"))
    with PREVIOUS_RELEASE, target_with(files) as target:
        assert "kept_messages" in str(run_job(target, "restore")["failure"])
        for fleet in shared, renamed, held:
            assert "upgrade all nodes" in str(run_job(target, "restore", directory="/backup", database=fleet.name))
        assert not run_job(target, "restore", directory="/backup", database=kept.name)["failure"]
