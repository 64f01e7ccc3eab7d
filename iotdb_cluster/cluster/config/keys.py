"""Every configuration key of IoTDB 0.12, with its file, its default and its effect in this server.

A key's `support` is one of: `honoured`; `renamed` (another name for an honoured key with the same `setting`);
`accepted` (ignored, with a notice in the log); `refused` (the node does not start with the `refused_value`; `!x`
refuses every value but x). `docs/configuration.md` and the files in `conf/` are generated from here.
"""

from __future__ import annotations

from dataclasses import dataclass

CLUSTER_FILE = "iotdb-cluster.properties"
ENGINE_FILE = "iotdb-engine.properties"


# Settings that LOAD CONFIGURATION changes in a running node: they are read at every use. Others need a restart.
RELOADABLE_SETTINGS = frozenset(
    {
        "account_exempt_role",
        "account_future_ms_max",
        "account_new_devices_max",
        "account_query_ms_max",
        "audit_log",
        "auto_create_schema",
        "connection_timeout_ms",
        "connections_max",
        "cleanup_interval_ms",
        "consistency",
        "default_dialect",
        "exact_infer_types",
        "expired_device_removal",
        "ttl_grace_ms",
        "undo_retention_ms",
        "mqtt_kept_account_bytes_max",
        "mqtt_kept_bytes_max",
        "frame_bytes_max",
        "internal_security_optional",
        "infer_boolean",
        "infer_floating",
        "infer_integer",
        "infer_long",
        "infer_nan",
        "log_bytes_max",
        "memtable_bytes_max",
        "memtable_flush_age_ms",
        "memtable_flush_bytes",
        "migration_bytes_per_s",
        "node_memory_bytes",
        "node_query_memory_bytes",
        "query_memory_bytes",
        "query_series_max",
        "query_timeout_ms",
        "scrub_bytes_per_s",
        "scrub_interval_ms",
        "table_query_pushdown",
        "read_lag_max",
        "read_timeout_ms",
        "rpc_tls_optional",
        "slow_query_threshold_ms",
        "spool_bytes_max",
        "storage_group_level",
        "summary_time_zone",
        "web_plain_passwords",
        "write_timeout_ms",
    }
)


@dataclass(frozen=True, slots=True)
class ConfigKey:
    """The definition of a configuration key.

    `setting` names its field in `Settings`, and `kind` selects the parser of its value in `property_files`.
    """

    name: str
    file: str
    support: str
    default: str
    description: str
    setting: str = ""
    kind: str = "text"
    common: bool = False  # must have the same value on all nodes
    refused_value: str = ""

    @property
    def reloadable(self) -> bool:
        """True if LOAD CONFIGURATION can change this key in a running node."""
        return self.setting in RELOADABLE_SETTINGS


# These names are short to keep the tables below readable.


def _c(name: str, default: str, setting: str, kind: str, description: str, *, common: bool = False) -> ConfigKey:
    """Define an honoured key of the cluster file."""
    return ConfigKey(name, CLUSTER_FILE, "honoured", default, description, setting, kind, common=common)


def _e(name: str, default: str, setting: str, kind: str, description: str, *, common: bool = False) -> ConfigKey:
    """Define an honoured key of the engine file."""
    return ConfigKey(name, ENGINE_FILE, "honoured", default, description, setting, kind, common)


def _ignored(file: str, description: str, *names: str) -> list[ConfigKey]:
    """Define keys that are accepted but have no effect."""
    return [ConfigKey(name, file, "accepted", "", description) for name in names]


def _refused(file: str, name: str, refused_value: str, description: str) -> ConfigKey:
    """Define a key with a value that prevents the node from starting."""
    return ConfigKey(name, file, "refused", "", description, refused_value=refused_value)


_CLUSTER: list[ConfigKey] = [
    _c(
        "cluster_rpc_ip",
        "127.0.0.1",
        "host",
        "host",
        "the address that this node announces to other nodes and to clients",
    ),
    ConfigKey("internal_ip", CLUSTER_FILE, "renamed", "", "used if cluster_rpc_ip is not set", "host", "host"),
    _c(
        "internal_meta_port",
        "9003",
        "meta_port",
        "port",
        "port of the meta group; the next port carries its heartbeats",
    ),
    _c("internal_data_port", "40010", "data_port", "port", "port of data groups; the next port carries heartbeats"),
    _c("cluster_rpc_port", "55560", "client_port", "port", "port for clients"),
    _c(
        "seed_nodes",
        "127.0.0.1:9003:40010:55560,127.0.0.1:9005:40012:55561,127.0.0.1:9007:40014:55562",
        "seeds",
        "seeds",
        "initial members of the cluster, which a new node contacts to join; each is host:meta:data:client or "
        "host:meta, with IPv6 addresses in brackets; first start only",
        common=True,
    ),
    _c(
        "processes",
        "1",
        "processes",
        "processes",
        "number of nodes to run on this machine, each in its own process, or auto for one per core: docs/deployment.md",
    ),
    _c(
        "node_host",
        "",
        "node_host",
        "label",
        "name of the machine that runs this node; replicas are spread over machines. Default: cluster_rpc_ip. Set it "
        "if nodes on one machine have different addresses, as containers do",
    ),
    _c(
        "node_zone",
        "",
        "node_zone",
        "label",
        "name of this node's zone, such as a rack or an availability zone; replicas are spread over zones first",
    ),
    _c(
        "max_concurrent_client_num",
        "10000",
        "connections_max",
        "positive",
        "maximum number of client connections to this node",
    ),
    _c(
        "default_replica_num",
        "3",
        "replication",
        "positive",
        "number of replicas of each slot; first start only, change it later with `iotdb nodetool set-replication`",
        common=True,
    ),
    _c(
        "slot_strategy",
        "hash",
        "slot_strategy",
        "slot_strategy",
        "hash or round_robin; round_robin places a database named ..._N entirely on initial member N modulo the "
        "number of initial members, and other databases by hash; fixed at the first start",
        common=True,
    ),
    _c(
        "cluster_name",
        "default",
        "cluster_name",
        "text",
        "name of the cluster; a node cannot join a cluster with a different name",
        common=True,
    ),
    _c(
        "cluster_secret_file",
        "",
        "cluster_secret_file",
        "file",
        "file with the secret that authenticates nodes to each other, which must be the same on all of them. Default: "
        "the value of IOTDB_CLUSTER_SECRET, or the file cluster.secret beside this one, which `iotdb secret` creates",
    ),
    _c(
        "internal_security_optional",
        "false",
        "internal_security_optional",
        "bool",
        "if true, anyone who can reach the internal ports can act as a node, without the secret or TLS; use it to "
        "enable them node by node in a running cluster",
    ),
    _c(
        "internal_tls_certificate",
        "",
        "internal_tls_certificate",
        "file",
        "this node's certificate for TLS between nodes, a PEM file; both sides need a certificate signed by "
        "internal_tls_ca",
    ),
    _c(
        "internal_tls_key",
        "",
        "internal_tls_key",
        "file",
        "private key of the certificate; default: read from the certificate file",
    ),
    _c(
        "internal_tls_ca",
        "",
        "internal_tls_ca",
        "file",
        "certificate authority of the nodes' certificates, a PEM file; any certificate that it signs allows its "
        "holder to act as a node",
    ),
    _c("connection_timeout_ms", "20000", "connection_timeout_ms", "positive", "timeout for connecting to another node"),
    _c("write_operation_timeout_ms", "30000", "write_timeout_ms", "positive", "timeout of a write"),
    _c("read_operation_timeout_ms", "30000", "read_timeout_ms", "positive", "timeout of a read from another node"),
    _c("heartbeat_interval_ms", "100", "heartbeat_interval_ms", "positive", "interval of a leader's heartbeats"),
    _c(
        "election_timeout_ms",
        "500",
        "election_timeout_ms",
        "positive",
        "a follower without a leader starts an election after this time, or up to twice as long (randomised); "
        "slow links, slow disks and overload extend it",
    ),
    _c("enable_auto_create_schema", "true", "auto_create_schema", "bool", "inserts create missing series"),
    _c("consistency_level", "strong", "consistency", "consistency", "consistency of reads: strong, mid or weak"),
    _c(
        "leader_lease",
        "false",
        "leader_lease",
        "bool",
        "if true, a leader recently confirmed by a majority serves strong reads without a quorum check. This saves "
        "messages but relies on clocks: reads may be stale if the leader's clock stops (a paused virtual machine) or "
        "runs 20% slower than another node's. Takes effect once it is set on a majority of nodes",
    ),
    _c(
        "max_read_log_lag",
        "1000",
        "read_lag_max",
        "positive",
        "maximum lag, in committed entries, at which a replica still serves `mid` reads",
    ),
    _c(
        "redirect_clients",
        "false",
        "redirect_clients",
        "bool",
        "if true, the response to a single-device insert redirects the client to the leader for that device. This "
        "saves a hop, but the stock Java Session keeps using the address after that node fails",
    ),
    _c(
        "client_addresses",
        "",
        "client_addresses",
        "addresses",
        "the address at which all clients reach each node, for failover and redirects (see Addresses for clients in "
        "deployment.md): "
        "node1:6667=db1.example.com:16667,...",
    ),
    _c("nodetool_port", "31999", "nodetool_port", "port", "port for iotdb nodetool, on loopback"),
    _c("web_port", "18080", "web_port", "port", "HTTP port for the console, REST, Grafana, /metrics and /health"),
    _c(
        "web_address",
        "127.0.0.1",
        "web_listen_host",
        "listen",
        "listen address of web_port; 0.0.0.0 means all. With rpc_tls_certificate it also accepts HTTPS",
    ),
    _c(
        "web_plain_passwords",
        "false",
        "web_plain_passwords",
        "bool",
        "if true, web_port and postgres_port accept passwords from other machines without TLS, in clear text",
    ),
    _c(
        "max_raft_log_persist_data_size_per_file",
        "67108864",
        "log_segment_bytes",
        "segment",
        "size of a write-ahead log segment in bytes, clamped to 16 MiB .. 256 MiB",
    ),
    _c(
        "log_bytes_max",
        "1073741824",
        "log_bytes_max",
        "positive",
        "size limit of the write-ahead log in bytes; above it, groups that hold old segments are flushed, and "
        "entries are no longer retained for offline members",
    ),
    _c(
        "max_memory_size_for_raft_log",
        "67108864",
        "log_memory_bytes",
        "positive",
        "bytes of recent log entries in memory; older ones are read from disk",
    ),
    _c("max_num_of_logs_in_mem", "100000", "log_memory_entries", "positive", "number of recent log entries in memory"),
    _c(
        "raft_log_memory_proportion",
        "",
        "log_memory_proportion",
        "proportion",
        "fraction of memtable_memory_mb (0 to 1) for recent log entries; replaces max_memory_size_for_raft_log",
    ),
    _c(
        "max_persist_raft_log_number_on_disk",
        "1000000",
        "log_entries_max",
        "positive",
        "log entries per group retained for lagging members; above this limit or log_bytes_max, those members "
        "receive a snapshot",
    ),
    _c(
        "uncommitted_raft_log_num_for_reject_threshold",
        "100000",
        "uncommitted_entries_max",
        "positive",
        "limit of uncommitted entries of a group; beyond it writes wait, then fail with 606 (0.12: 413)",
    ),
    _c(
        "unapplied_raft_log_num_for_reject_threshold",
        "100000",
        "unapplied_entries_max",
        "positive",
        "limit of committed entries of a group that a node has not applied; beyond it the node accepts no new ones",
    ),
    _c(
        "catch_up_timeout_ms",
        "300000",
        "catch_up_timeout_ms",
        "positive",
        "timeout of one attempt to send a snapshot; the next attempt resumes it",
    ),
    _c(
        "snapshot_bandwidth_mb",
        "1024",
        "snapshot_bytes_per_s",
        "megabytes",
        "rate limit for the snapshots that a node sends, in MiB/s; below it, the rate adapts to client latency",
    ),
    _c(
        "migration_bandwidth_mb",
        "1024",
        "migration_bytes_per_s",
        "megabytes",
        "rate limit for the data that a node sends, and receives, in moves and repairs, in MiB/s; below it, the rate"
        " adapts to client latency",
    ),
    _c(
        "disk_free_min_bytes",
        "1073741824",
        "disk_free_min_bytes",
        "count",
        "disk reserve: with less free space inserts fail with 606 (0.12: 413), and a leader transfers leadership "
        "to a member that has more",
    ),
    _c("start_timeout_ms", "300000", "start_timeout_ms", "positive", "how long the first start waits for a quorum"),
    _refused(CLUSTER_FILE, "open_server_rpc_port", "true", "no port bypasses the cluster"),
    _refused(CLUSTER_FILE, "is_enable_raft_log_persistence", "false", "acknowledged writes could be lost"),
    _refused(CLUSTER_FILE, "multi_raft_factor", "!1", "each node heads exactly one data group"),
    *_ignored(CLUSTER_FILE, "nodetool uses nodetool_port", "cluster_info_public_port"),
    *_ignored(CLUSTER_FILE, "nodes use the binary protocol among themselves", "rpc_thrift_compression_enable"),
    *_ignored(
        CLUSTER_FILE,
        "the server is always asynchronous, and every entry is synced before it is acknowledged",
        "is_use_async_server",
        "is_use_async_applier",
        "flush_raft_log_threshold",
    ),
    *_ignored(
        CLUSTER_FILE,
        "memory and files of the write-ahead log are limited by other keys",
        "min_num_of_logs_in_mem",
        "log_deletion_check_interval_second",
        "raft_log_buffer_size",
        "max_raft_log_index_size_in_memory",
        "max_number_of_persist_raft_log_files",
        "max_number_of_logs_per_fetch_on_disk",
    ),
    *_ignored(
        CLUSTER_FILE,
        "followers always catch up in bounded batches, from memory or disk",
        "use_batch_in_catch_up",
        "enable_use_persist_log_on_disk_to_catch_up",
        "max_sync_log_lag",
    ),
    *_ignored(
        CLUSTER_FILE,
        "a node keeps one connection per peer and kind of traffic",
        "max_client_pernode_permember_number",
        "max_idle_client_pernode_permember_number",
        "wait_client_timeout_ms",
    ),
]

_ENGINE: list[ConfigKey] = [
    _e("rpc_address", "0.0.0.0", "client_listen_host", "listen", "listen address for clients; 0.0.0.0 means all"),
    ConfigKey("rpc_port", ENGINE_FILE, "renamed", "", "used if cluster_rpc_port is not set", "client_port", "port"),
    _e("rpc_tls_certificate", "", "rpc_tls_certificate", "file", "certificate of the client port, a PEM file: clients "
       "must use TLS"),
    _e("rpc_tls_key", "", "rpc_tls_key", "file", "private key of the certificate; default: read from the "
       "certificate file"),
    _e("rpc_tls_optional", "false", "rpc_tls_optional", "bool", "with rpc_tls_certificate clients may still connect "
       "without TLS"),
    _e("thrift_max_frame_size", "536870912", "frame_bytes_max", "positive", "size limit of a client's frame in bytes"),
    ConfigKey("rpc_max_concurrent_client_num", ENGINE_FILE, "renamed", "",
        "used if max_concurrent_client_num is not set", "connections_max", "positive"),
    _e("wal_dir", "data/wal", "log_directory", "directory", "directory of the write-ahead log"),
    _e("system_dir", "data/system", "system_directory", "directory", "directory of the cluster's metadata"),
    _e("data_dirs", "data/data", "data_directories", "directories", "directories for series and points; only the first "
       "one is used"),
    _e("timestamp_precision", "ms", "timestamp_precision", "precision", "unit of the timestamps: ms, us or ns; "
       "fixed at the first start", common=True),
    _e("partition_interval", "604800", "partition_interval_ms", "seconds", "length of a time partition in seconds; "
       "fixed at the first start", common=True),
    _e("partition_shards", "0", "partition_shards", "shards", "shards into which a new time partition may be divided "
       "by device, at most 128; 0: one per data group, or only one if every node stores all data"),
    _e("shard_min_devices", "64", "shard_min_devices", "positive", "a database uses one more shard of a time partition "
       "for each multiple of this number of devices, until it uses all of them"),
    _e("metadata_cleanup_interval_ms", "10000", "cleanup_interval_ms", "positive", "time between two checks for empty "
       "time partitions and expired devices"),
    _e("ttl_grace_ms", "86400000", "ttl_grace_ms", "count", "running time for which rows that a shorter TTL or a step "
       "of the clock has hidden are kept, so that a mistake can be corrected; 0 erases them at once"),
    _e("undo_retention_ms", "86400000", "undo_retention_ms", "count", "time for which UNDO can revert a later DROP, "
       "DELETE or UPDATE; with 0, these statements are final"),
    _e("expired_device_removal", "tags_only", "expired_device_removal", "device_removal", "which devices with a TTL "
       "are removed once they have no rows: none; tags_only, the devices of tables that have no attribute values; or "
       "all, which also discards attributes, and the series of the tree model"),
    _e("memtable_size_threshold", "67108864", "memtable_flush_bytes", "positive", "size in bytes at which the "
       "memtables of a group are flushed"),
    _e("memtable_memory_mb", "", "memtable_bytes_max", "megabytes", "limit for all memtables of the node, including "
       "flushed ones that cursors still read; beyond it writes wait, then fail with 606 (0.12: 413); "
       "default: a quarter of node_memory_mb"),
    _e("unseq_memtable_flush_interval_in_ms", "3600000", "memtable_flush_age_ms", "positive", "memtables are flushed "
       "after this time"),
    _e("merge_write_throughput_mb_per_sec", "16", "compaction_bytes_per_s", "megabytes", "rate limit for compaction, "
       "in MiB/s"),
    ConfigKey("compaction_write_throughput_mb_per_sec", ENGINE_FILE, "renamed", "",
        "merge_write_throughput_mb_per_sec in "
        "0.13", "compaction_bytes_per_s", "megabytes"),
    _e("summary_time_zone", "", "summary_time_zone", "time_zone", "time zone, such as Europe/Berlin, whose days and "
       "months new files summarize besides those of UTC; it changes no result. Empty: the machine's zone"),
    _e("scrub_interval_ms", "604800000", "scrub_interval_ms", "count", "time between the beginnings of two passes in "
       "which the node verifies and repairs all its files; 0 disables them"),
    _e("scrub_throughput_mb_per_sec", "8", "scrub_bytes_per_s", "megabytes", "rate limit for the reads of those "
       "passes, in MiB/s"),
    _e("query_timeout_threshold", "60000", "query_timeout_ms", "positive", "timeout of a query in ms; a call may set "
       "another one"),
    _e("account_max_future_time_ms", "0", "account_future_ms_max", "count", "how far ahead of the clock an account's "
       "rows may be; 0 for no limit: docs/account-limits.md"),
    _e("account_max_new_devices_per_day", "0", "account_new_devices_max", "count", "devices that an account may add "
       "to a table or tree database through this node in a day; 0 for no limit"),
    _e("account_max_query_time_ms", "0", "account_query_ms_max", "count", "how long an account's query may run in "
       "total, whatever timeout it sets; 0 for no limit"),
    _e("account_limits_exempt_role", "", "account_exempt_role", "text", "a role whose members are exempt from these "
       "three limits, as the administrator is"),
    _e("max_deduplicated_path_num", "1000", "query_series_max", "positive", "maximum number of series or columns in "
       "a query (see docs/limits.md)"),
    _e("query_memory_mb", "256", "query_memory_bytes", "megabytes", "memory limit of one query in MiB; a query that "
       "needs more is refused: docs/limits.md"),
    _e("node_query_memory_mb", "", "node_query_memory_bytes", "megabytes", "memory limit of all queries on this "
       "node together, in MiB; default: a quarter of node_memory_mb, and at least 384"),
    _e("node_memory_mb", "0", "node_memory_bytes", "megabytes_or_zero", "memory of the whole node in MiB, which "
       "queries, memtables, buffers and caches share. 0: the limit of its container or service, or the machine's "
       "memory"),
    _e("table_query_pushdown", "true", "table_query_pushdown", "bool", "if false, table queries read all rows of their "
       "tables and do all filtering and aggregation on the coordinator; for diagnosis: docs/table-queries.md"),
    _e("slow_query_threshold", "5000", "slow_query_threshold_ms", "positive", "queries that take longer (ms) are "
       "logged, with user, client and rows: logs/log_slow_sql.log"),
    _e("enable_audit_log", "true", "audit_log", "bool", "logins, denied calls and administration are logged: "
       "logs/log_audit.log"),
    _e("default_client_dialect", "0.12", "default_dialect", "dialect", "dialect of clients that send no version at "
       "login: 0.12, 0.13 or 1.0 (which includes 2.x). Set 1.0 if all such clients are Go 1.x clients, such as "
       "Telegraf: docs/clients.md"),
    _e("web_max_connections", "10000", "web_connections_max", "positive", "number of connections that web_port, and "
       "also influx_port, keeps open: docs/limits.md"),
    _e("web_max_requests", "32", "web_requests_max", "positive", "number of HTTP writes, and also of HTTP queries, "
       "that one client runs at a time, and 32 times as many writes of up to 16 KiB; a write counts once for every "
       "96 KiB; others wait, except for cheap queries"),
    _e("max_spool_size_mb", "16384", "spool_bytes_max", "megabytes", "disk space for the rows of one INSERT ... SELECT "
       "or PostgreSQL transaction until they are stored; all of a node's may take four times as much"),
    _e("client_buffer_memory_mb", "128", "client_buffer_bytes", "megabytes", "memory for requests and responses in "
       "transit above which a port disconnects stalled clients: docs/limits.md"),
    _e("process_hang_timeout_ms", "20000", "hang_timeout_ms", "count", "with several processes, one that neither "
       "responds nor works for this long is restarted; 0 disables this"),
    _e("enable_influx_port", "false", "influx_enabled", "bool", "also serve InfluxDB's write API on a separate port, "
       "where /ping and /health respond as in InfluxDB: docs/influx.md"),
    _e("influx_host", "127.0.0.1", "influx_listen_host", "listen", "listen address of influx_port; 0.0.0.0 means all"),
    _e("influx_port", "8086", "influx_port", "port", "port for InfluxDB's write API"),
    _e("influx_exact_timestamps", "false", "influx_exact_timestamps", "bool", "if true, line protocol with timestamps "
       "finer than timestamp_precision is rejected instead of truncated"),
    _e("influx_legacy_backslashes", "true", "influx_legacy_backslashes", "bool", "if true, line protocol for tables "
       "created before release 0.4 reads two backslashes in a name or tag as one, so that their devices continue"),
    _e("enable_postgres_port", "false", "postgres_enabled", "bool", "PostgreSQL clients can read and write tables: "
       "docs/postgres.md"),
    _e("postgres_host", "127.0.0.1", "postgres_listen_host", "listen", "listen address of postgres_port; 0.0.0.0 "
       "means all"),
    _e("postgres_port", "5432", "postgres_port", "port", "port for PostgreSQL clients"),
    _e("postgres_read_only", "false", "postgres_read_only", "bool", "if true, postgres_port refuses INSERT and COPY "
       "FROM"),
    _e("postgres_max_connections", "1000", "postgres_connections_max", "positive", "maximum number of PostgreSQL "
       "sessions of a node"),
    _e("enable_mqtt_service", "false", "mqtt_enabled", "bool", "devices can publish points by MQTT: docs/mqtt.md"),
    _e("mqtt_host", "127.0.0.1", "mqtt_listen_host", "listen", "listen address of mqtt_port; 0.0.0.0 means all"),
    _e("mqtt_port", "1883", "mqtt_port", "port", "port for MQTT"),
    _e("mqtt_max_connections", "10000", "mqtt_connections_max", "positive", "maximum number of MQTT clients of a node"),
    _e("mqtt_max_message_size", "1048576", "mqtt_message_bytes_max", "positive", "size limit of an MQTT message in "
       "bytes; a longer one is skipped and counted as rejected"),
    _e("mqtt_kept_account_mb", "256", "mqtt_kept_account_bytes_max", "megabytes", "quota in MiB for one account's MQTT "
       "messages that wait for a replay, in the whole cluster: docs/mqtt-replay.md"),
    _e("mqtt_kept_total_mb", "1024", "mqtt_kept_bytes_max", "megabytes", "quota in MiB for all MQTT messages that wait "
       "for a replay"),
    _e("default_storage_group_level", "1", "storage_group_level", "positive", "number of path nodes below root in the "
       "name of a database that an insert creates", common=True),
    _e("boolean_string_infer_type", "BOOLEAN", "infer_boolean", "type", "type inferred for true and false",
       common=True),
    _e("integer_string_infer_type", "FLOAT", "infer_integer", "type", "type inferred for an integer; for 1.0+ "
       "clients FLOAT means DOUBLE unless exact_infer_types is set", common=True),
    _e("long_string_infer_type", "DOUBLE", "infer_long", "type", "type inferred for an integer above 2^25",
       common=True),
    _e("floating_string_infer_type", "FLOAT", "infer_floating", "type", "type inferred for a number with a decimal "
       "point; for 1.0+ clients FLOAT means DOUBLE unless exact_infer_types is set", common=True),
    _e("nan_string_infer_type", "DOUBLE", "infer_nan", "type", "type inferred for NaN", common=True),
    _e("exact_infer_types", "false", "exact_infer_types", "bool", "if true, FLOAT in integer_string_infer_type and "
       "floating_string_infer_type also applies to 1.0+ clients, REST and MQTT", common=True),
    _e("float_precision", "2", "float_precision", "count", "decimals returned for FLOAT and DOUBLE series with "
       "encoding RLE or TS_2DIFF"),
    _e("admin_name", "root", "admin_name", "user", "name of the administrator; first start only", common=True),
    _e("admin_password", "root", "admin_password", "text", "password of the administrator; first start only. The "
       "default works only from the node's own machine"),
    _e("admin_password_file", "", "admin_password_file", "file", "file with that password, which IOTDB_ADMIN_PASSWORD "
       "can also give; first start only"),
    _refused(ENGINE_FILE, "rpc_advanced_compression_enable", "true", "Snappy-compressed frames are not supported"),
    _refused(ENGINE_FILE, "enable_influxdb_rpc_service", "true", "use enable_influx_port for InfluxDB's HTTP API"),
    _refused(ENGINE_FILE, "enable_wal", "false", "acknowledged writes could be lost"),
    _refused(ENGINE_FILE, "tsfile_storage_fs", "!LOCAL", "only local files are supported"),
    _refused(ENGINE_FILE, "enable_mem_control", "false", "memory is always limited"),
    _refused(ENGINE_FILE, "openID_url", "!", "OpenID is not supported"),
    _refused(ENGINE_FILE, "is_sync_enable", "true", "sync between stand-alone servers is not supported"),
    *_ignored(ENGINE_FILE, "binary and compact protocol are detected automatically", "rpc_thrift_compression_enable"),
    *_ignored(ENGINE_FILE, "every write is synced before it is acknowledged", "flush_wal_threshold",
        "force_wal_period_in_ms", "wal_buffer_size"),
    *_ignored(ENGINE_FILE, "the key in iotdb-cluster.properties is used", "enable_auto_create_schema"),
    *_ignored(ENGINE_FILE, "out-of-order rows are always stored", "enable_discard_out_of_order_data"),
    *_ignored(ENGINE_FILE, "TTLs are set per database or path with SET TTL TO", "default_ttl"),
    *_ignored(ENGINE_FILE, "the valid columns of a row are always stored", "enable_partial_insert"),
    *_ignored(ENGINE_FILE, "time partitioning is always on", "enable_partition"),
    *_ignored(
        ENGINE_FILE,
        "no counterpart in this engine",
        "thrift_init_buffer_size", "session_timeout_threshold", "influxdb_rpc_port", "multi_dir_strategy",
        "udf_root_dir", "trigger_root_dir", "tracing_dir", "index_root_dir", "virtual_storage_group_num",
        "avg_series_point_number_threshold", "batch_size", "seq_tsfile_size", "unseq_tsfile_size",
        "tsfile_size_threshold", "target_compaction_file_size", "enable_timed_flush_seq_memtable",
        "enable_timed_flush_unseq_memtable", "enable_timed_close_tsfile", "seq_memtable_flush_interval_in_ms",
        "concurrent_flush_thread", "tag_attribute_total_size", "tag_attribute_flush_interval", "mlog_buffer_size",
        "sync_mlog_period_in_ms", "enable_mtree_snapshot", "mtree_snapshot_interval",
        "mtree_snapshot_threshold_time", "write_read_schema_free_memory_proportion", "flush_proportion",
        "buffered_arrays_memory_proportion", "reject_proportion", "check_period_when_insert_blocked",
        "max_waiting_time_when_insert_blocked", "storage_group_report_threshold", "estimated_series_size",
        "io_task_queue_size_for_flushing", "primitive_array_size", "concurrent_query_thread",
        "default_fill_interval", "meta_data_cache_enable", "enable_last_cache",
        "chunk_timeseriesmeta_free_memory_proportion", "group_by_fill_cache_size_in_mb", "enable_external_sort",
        "external_sort_threshold", "compaction_strategy", "enable_unseq_compaction", "compaction_interval",
        "compaction_thread_num",
        "concurrent_compaction_thread", "default_boolean_encoding", "default_int32_encoding",
        "default_int64_encoding", "default_float_encoding", "default_double_encoding", "default_text_encoding",
        "compressor", "group_size_in_byte", "page_size_in_byte", "max_number_of_points_in_page", "value_encoder",
        "time_encoder", "max_string_length", "max_degree_of_index_node", "time_index_level",
        "authorizer_provider_class", "enable_metric_service", "metrics_port", "query_cache_size_in_metric",
        "enable_stat_monitor", "enable_monitor_series_write", "enable_performance_stat",
        "mqtt_handler_pool_size", "mqtt_payload_formatter", "sync_server_port",
        "ip_white_list", "enable_index", "concurrent_index_build_thread", "default_index_window_range",
        "upgrade_thread_num", "watermark_module_opened", "watermark_secret_key", "watermark_bit_string",
        "watermark_method", "udf_initial_byte_array_length_for_memory_control",
        "udf_memory_budget_in_mb", "udf_reader_transformer_collector_memory_proportion",
    ),
]  # fmt: skip

KEYS: dict[str, list[ConfigKey]] = {}
for _key in (*_CLUSTER, *_ENGINE):
    KEYS.setdefault(_key.name, []).append(_key)
