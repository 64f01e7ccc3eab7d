"""The settings of a node: addresses, directories, and the values of the honoured configuration keys, with units.

The keys themselves, with their files and defaults, are in `keys`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.auth.passwords import DEFAULT_PASSWORD
from iotdb_cluster.cluster.config.credentials import Credentials
from iotdb_cluster.common import limits
from iotdb_cluster.common.addresses import parse_host_ports
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.meta import UNIT_KEY, NodeAddress
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.schema.inference import InferenceRules

AUTO_PROCESSES = 0


def parse_seed(text: str) -> NodeAddress:
    """Parse `host:meta:data:client`, or the short form `host:meta`, which leaves the other ports 0 (unknown).

    Raises ValueError naming the item and the expected form.
    """
    try:
        host, ports = parse_host_ports(text)
    except ValueError as error:
        forms = "host:meta_port:data_port:client_port, or host:meta_port"
        raise ValueError(f"seed node {text!r}: {error}, as {forms}") from None
    if len(ports) not in (1, 3):
        raise ValueError(f"seed node {text!r}: expected host:meta_port:data_port:client_port, or host:meta_port")
    if len(ports) == 1:
        return NodeAddress(host, ports[0], 0, 0)
    return NodeAddress(host, *ports)


@dataclass
class Settings:
    """One node's configuration. `address` is announced to others; `client_listen_host` is bound ("": all addresses).

    LOAD CONFIGURATION changes the settings in `keys.RELOADABLE_SETTINGS` in place: read them at every use, do not copy
    them.
    """

    address: NodeAddress
    seeds: tuple[NodeAddress, ...]
    directory: str
    client_listen_host: str = ""
    log_directory: str = ""
    system_directory: str = ""
    data_directories: tuple[str, ...] = ()
    cluster_name: str = "default"
    replication: int = 3
    processes: int = 1  # number of nodes on this machine, or AUTO_PROCESSES
    node_host: str = ""  # empty: the host of `address`
    node_zone: str = ""
    cluster_secret_file: str = ""
    internal_security_optional: bool = False
    internal_tls_certificate: str = ""
    internal_tls_key: str = ""
    internal_tls_ca: str = ""
    rpc_tls_certificate: str = ""
    rpc_tls_key: str = ""
    rpc_tls_optional: bool = False
    credentials: Credentials = field(default_factory=Credentials)
    redirect_clients: bool = False
    client_addresses: Mapping[str, tuple[str, int]] = field(default_factory=dict)  # by internal "host:port"
    nodetool_port: int = 31_999
    web_port: int = 18_080
    web_listen_host: str = "127.0.0.1"
    web_plain_passwords: bool = False
    web_connections_max: int = limits.WEB_CONNECTIONS_MAX
    web_requests_max: int = limits.WEB_CALLS_MAX
    spool_bytes_max: int = 16 * limits.GIB
    client_buffer_bytes: int = 128 * limits.MIB
    hang_timeout_ms: int = 20_000
    heartbeat_interval_ms: int = limits.HEARTBEAT_INTERVAL_MS
    election_timeout_ms: int = limits.ELECTION_TIMEOUT_MS
    connection_timeout_ms: int = limits.CONNECT_TIMEOUT_MS
    write_timeout_ms: int = limits.WRITE_TIMEOUT_MS
    read_timeout_ms: int = limits.READ_TIMEOUT_MS
    query_timeout_ms: int = limits.QUERY_TIMEOUT_MS
    account_future_ms_max: int = 0
    account_new_devices_max: int = 0
    account_query_ms_max: int = 0
    account_exempt_role: str = ""
    start_timeout_ms: int = 300_000
    consistency: str = "strong"
    leader_lease: bool = False
    read_lag_max: int = limits.READ_LAG_MAX
    partition_interval_ms: int = 604_800_000
    timestamp_precision: str = "ms"
    slot_strategy: str = "hash"
    partition_shards: int = 0  # 0: chosen from the size of the cluster
    shard_min_devices: int = 64
    cleanup_interval_ms: int = 10_000
    ttl_grace_ms: int = DAY_MS
    undo_retention_ms: int = DAY_MS
    expired_device_removal: str = "tags_only"
    auto_create_schema: bool = True
    storage_group_level: int = 1
    inference: InferenceRules = field(default_factory=InferenceRules)
    exact_infer_types: bool = False
    connections_max: int = limits.CONNECTIONS_MAX
    frame_bytes_max: int = limits.FRAME_BYTES_MAX
    query_series_max: int = limits.QUERY_SERIES_MAX
    query_memory_bytes: int = limits.QUERY_MEMORY_BYTES
    node_query_memory_bytes: int = limits.NODE_QUERY_MEMORY_BYTES
    node_memory_bytes: int = 0  # 0: the limit of the control group or the machine
    table_query_pushdown: bool = True
    float_precision: int = 2
    memtable_bytes_max: int = limits.MEMTABLE_BYTES_MAX
    memtable_flush_bytes: int = limits.MEMTABLE_FLUSH_BYTES
    memtable_flush_age_ms: int = limits.MEMTABLE_FLUSH_AGE_MS
    shared_shards_min: int = limits.SHARED_SHARDS_MIN
    compaction_bytes_per_s: int = limits.COMPACTION_BYTES_PER_S
    summary_time_zone: str = ""  # empty: the machine's
    scrub_interval_ms: int = 604_800_000  # 0: never
    scrub_bytes_per_s: int = 8 * limits.MIB
    log_segment_bytes: int = limits.LOG_SEGMENT_BYTES
    log_bytes_max: int = limits.LOG_BYTES_MAX
    joins: bool = False  # if true, a node without an id joins the cluster of the seeds
    replaces: int = 0  # id of the dead member that the joining node replaces; 0: none
    accept_loss: bool = False  # start without corrupt log batches; join without data that only `replaces` had
    log_memory_bytes: int = limits.LOG_CACHE_BYTES_MAX
    log_memory_entries: int = limits.LOG_CACHE_ENTRIES_MAX
    log_memory_proportion: float = 0.0  # fraction of `memtable_bytes_max`; overrides `log_memory_bytes` unless 0
    log_entries_max: int = limits.LOG_ENTRIES_MAX
    uncommitted_entries_max: int = limits.UNCOMMITTED_ENTRIES_MAX
    unapplied_entries_max: int = limits.UNAPPLIED_ENTRIES_MAX
    catch_up_timeout_ms: int = 300_000
    snapshot_bytes_per_s: int = limits.SNAPSHOT_BYTES_PER_S
    migration_bytes_per_s: int = limits.COPY_BYTES_PER_S
    disk_free_min_bytes: int = 1 * limits.GIB
    default_dialect: str = "0.12"
    influx_enabled: bool = False
    influx_listen_host: str = "127.0.0.1"
    influx_port: int = 8086
    influx_exact_timestamps: bool = False
    influx_legacy_backslashes: bool = True
    postgres_enabled: bool = False
    postgres_listen_host: str = "127.0.0.1"
    postgres_port: int = 5432
    postgres_read_only: bool = False
    postgres_connections_max: int = limits.POSTGRES_CONNECTIONS_MAX
    mqtt_enabled: bool = False
    mqtt_listen_host: str = "127.0.0.1"
    mqtt_port: int = 1883
    mqtt_connections_max: int = limits.MQTT_CONNECTIONS_MAX
    mqtt_message_bytes_max: int = 1 * limits.MIB
    mqtt_kept_account_bytes_max: int = 256 * limits.MIB
    mqtt_kept_bytes_max: int = 1024 * limits.MIB
    slow_query_threshold_ms: int = 5_000
    audit_log: bool = True
    admin_name: str = "root"
    admin_password: str = DEFAULT_PASSWORD
    admin_password_file: str = ""

    @property
    def labels(self) -> Domain:
        """The configured host and zone, each possibly empty."""
        return Domain(self.node_host, self.node_zone)

    @property
    def log_cache_bytes(self) -> int:
        """The memory limit for cached log entries, in bytes."""
        return int(self.log_memory_proportion * self.memtable_bytes_max) or self.log_memory_bytes

    @property
    def partition_interval(self) -> int:
        """The length of a time partition in the unit of the timestamps."""
        return from_ms(self.partition_interval_ms, self.timestamp_precision)

    @property
    def accepts_log_loss(self) -> bool:
        """Whether `accept_loss` is about this node's own state, and not about the node that it replaces."""
        return self.accept_loss and not self.replaces

    @property
    def wal_path(self) -> str:
        return self.log_directory or f"{self.directory}/wal"

    @property
    def start_reserve_bytes(self) -> int:
        """The disk space reserved next to the write-ahead log for the node's next start, in bytes."""
        return self.log_segment_bytes // limits.START_RESERVE_DIVISOR

    @property
    def system_path(self) -> str:
        return self.system_directory or f"{self.directory}/system"

    @property
    def data_paths(self) -> tuple[str, ...]:
        return self.data_directories or (f"{self.directory}/data",)

    def fixed_values(self) -> dict[str, Any]:
        """Return the settings that are fixed at bootstrap, in the form that the meta group stores."""
        unit = {} if self.timestamp_precision == "ms" else {UNIT_KEY: self.timestamp_precision}
        return {
            **unit,
            "cluster_name": self.cluster_name,
            "replication": self.replication,
            "partition_interval_ms": self.partition_interval,  # in the timestamp unit, despite the name
            "timestamp_precision": self.timestamp_precision,
            "slot_strategy": self.slot_strategy,
        }

    def bootstrap_values(self) -> dict[str, Any]:
        """Return the values that must be equal on all nodes at the first start, by key name."""
        return {
            "cluster_name": self.cluster_name,
            "default_replica_num": self.replication,
            "hash_salt": limits.SLOT_SALT,
            "partition_interval": self.partition_interval // 1000,
            "timestamp_precision": self.timestamp_precision,
            "slot_strategy": self.slot_strategy,
            "admin_name": self.admin_name,
            "seed_nodes": sorted(seed.name for seed in self.seeds),
        }

    def password_agreement(self) -> dict[str, Any]:
        """Return what the seeds also compare until one of them has formed the cluster with its own password."""
        return {} if self.admin_password == DEFAULT_PASSWORD else {"admin_password": "set"}


def seed_ids(seeds: tuple[NodeAddress, ...]) -> dict[str, int]:
    """Return the node id of each seed, by name."""
    return {name: node_id for node_id, name in enumerate(sorted({seed.name for seed in seeds}), 1)}


def seed_addresses(settings: Settings) -> dict[int, NodeAddress]:
    """Return the addresses of the initial members by node id, omitting seeds whose data port is unknown."""
    node_ids = seed_ids(settings.seeds)
    return {node_ids[seed.name]: seed for seed in settings.seeds if seed.data_port}
