"""Parsing of property files: settings, errors, and notices about keys that have no effect."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE, KEYS, RELOADABLE_SETTINGS
from iotdb_cluster.cluster.config.property_files import BadConfiguration, PropertyFile, load, parse_properties
from iotdb_cluster.cluster.config.settings import NodeAddress, parse_seed
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.admin.reloading import value_of


def load_properties(text: str, engine: str = "", **overrides: str):
    files = [PropertyFile(CLUSTER_FILE, "c.properties", text), PropertyFile(ENGINE_FILE, "e.properties", engine)]
    return load(files, overrides, "/base")


def test_default_settings_match_the_documentation() -> None:
    settings = load_properties("").settings
    assert settings.address == NodeAddress("127.0.0.1", 9003, 40010, 55560)
    assert (settings.consistency, settings.replication) == ("strong", 3)
    assert (settings.heartbeat_interval_ms, settings.election_timeout_ms) == (100, 500)
    assert [seed.meta_port for seed in settings.seeds] == [9003, 9005, 9007]
    assert settings.wal_path == "/base/data/wal"
    assert load_properties("", "wal_dir=data/wal\ndata_dirs=data/a,/b").settings.wal_path == "/base/data/wal"


def test_command_line_wins_over_the_file() -> None:
    settings = load_properties("internal_meta_port=1111\ncluster_rpc_port = 2222 ", internal_meta_port="3333").settings
    assert (settings.address.meta_port, settings.address.client_port) == (3333, 2222)


def test_redirect_clients_and_client_addresses_keys_are_parsed() -> None:
    assert not load_properties("").settings.redirect_clients
    text = "redirect_clients=true\nclient_addresses=node1:6667=db1.example.com:16667, 10.0.0.2:6667=[2001:db8::1]:6667"
    settings = load_properties(text).settings
    assert settings.redirect_clients
    assert settings.client_addresses == {
        "node1:6667": ("db1.example.com", 16667),
        "10.0.0.2:6667": ("2001:db8::1", 6667),
    }


def test_alternative_key_name_applies_only_if_the_primary_key_is_absent() -> None:
    assert load_properties("internal_ip=10.0.0.1", "rpc_port=6667").settings.address == NodeAddress(
        "10.0.0.1", 9003, 40010, 6667
    )
    both = load_properties(
        "internal_ip=10.0.0.1\ncluster_rpc_ip=10.0.0.2\ncluster_rpc_port=1", "rpc_port=6667"
    ).settings
    assert (both.address.host, both.address.client_port) == ("10.0.0.2", 1)


def test_host_and_zone_are_optional() -> None:
    unset, named = (
        load_properties("node_host=").settings,
        load_properties("node_host=db-1.plant\nnode_zone=eu_west:1a").settings,
    )
    assert (unset.node_host, unset.node_zone) == ("", "")
    assert (named.node_host, named.node_zone) == ("db-1.plant", "eu_west:1a")


def test_values_are_converted_to_internal_units_and_types() -> None:
    settings = load_properties(
        "", "partition_interval=60\nmemtable_memory_mb=7\ninteger_string_infer_type=int64\n"
    ).settings
    assert settings.partition_interval_ms == 60_000
    assert settings.memtable_bytes_max == 7 * 1024 * 1024
    assert settings.inference.integer is DataType.INT64


@pytest.mark.parametrize(
    ("cluster", "engine", "message"),
    [
        ("internal_meta_port=x", "", "c.properties:1: internal_meta_port=x: expected a port"),
        ("\n\ninternal_meta_port=70000", "", "c.properties:3: internal_meta_port=70000: expected a port"),
        ("consistency_level=eventual", "", "one of strong, mid, weak"),
        ("is_enable_raft_log_persistence=false", "", "acknowledged writes could be lost"),
        ("multi_raft_factor=2", "", "multi_raft_factor=2 is not supported"),
        ("node_zone=rack 1", "", "node_zone=rack 1: expected a name of at most 253"),
        ("seed_nodes=a:b", "", "host:meta_port"),
        ("seed_nodes=h:1,h:1", "", "twice"),
        ("client_addresses=node1=db1:6667x", "", "node1:6667=db1.example.com:16667"),
        ("", "enable_wal=false", "e.properties:1: enable_wal=false is not supported"),
        ("", "tsfile_storage_fs=HDFS", "only local files are supported"),
        ("", "admin_name=abc", "admin_name=abc: expected a name of at least 4 characters"),
    ],
)
def test_configuration_errors_name_the_key_value_file_and_line(cluster: str, engine: str, message: str) -> None:
    with pytest.raises(BadConfiguration) as refused:
        load_properties(cluster, engine)
    assert message in str(refused.value)


def test_ineffective_and_misspelled_keys_produce_notices() -> None:
    notices = load_properties("use_batch_in_catch_up=true\nheartbeat_intervall_ms=5\nmulti_raft_factor=1").notices
    assert len(notices) == 2
    assert "no effect" in notices[0]
    assert "did you mean heartbeat_interval_ms?" in notices[1]


def test_properties_parser_handles_comments_escapes_and_continuation_lines() -> None:
    text = "# c\n! c\n a = b \nwin=c:\\\\data\nlong=x,\\\n   y\nempty=\ncolon: v"
    assert parse_properties(text) == [
        (3, "a", "b"),
        (4, "win", "c:\\data"),
        (5, "long", "x,y"),
        (7, "empty", ""),
        (8, "colon", "v"),
    ]


@given(st.text())
def test_arbitrary_text_loads_or_raises_a_configuration_error(text: str) -> None:
    with contextlib.suppress(BadConfiguration):
        load_properties(text)


def test_seed_parser_accepts_host_names_and_ipv6_and_rejects_malformed_addresses() -> None:
    assert parse_seed(" node-1.plant:9003:40010:55560 ") == NodeAddress("node-1.plant", 9003, 40010, 55560)
    assert parse_seed("h:9003") == NodeAddress("h", 9003, 0, 0)
    assert parse_seed("[::1]:9003:40010:55560") == NodeAddress("::1", 9003, 40010, 55560)
    assert parse_seed("[2001:DB8:0::7]:9003").name == "[2001:db8::7]:9003"
    with pytest.raises(ValueError, match="an IPv6 address must be enclosed in brackets"):
        parse_seed("::1:9003:40010:55560")
    for wrong in ("", "h", "h:1:2", "h:0", ":1", "h:1:2:3:4", "[h]:1", "[::1]", "[::1]9003", "x[::1]:9003"):
        with pytest.raises(ValueError, match="seed node"):
            parse_seed(wrong)


def test_every_supported_configuration_key_maps_to_a_setting() -> None:
    for keys in KEYS.values():
        for key in keys:
            assert (key.support in ("honoured", "renamed")) == bool(key.setting), key.name
            assert key.support != "refused" or key.refused_value, key.name


def test_reloadable_keys_exclude_settings_fixed_at_bootstrap() -> None:
    settings = load_properties("").settings
    hot = {key.setting for keys in KEYS.values() for key in keys if key.reloadable}
    assert hot == RELOADABLE_SETTINGS
    assert not RELOADABLE_SETTINGS & set(settings.fixed_values())
    for setting in RELOADABLE_SETTINGS:
        assert value_of(settings, setting) is not None
