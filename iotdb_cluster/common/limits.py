"""The server's limits. Each name includes the unit of measure.

Limits that only one package uses are here too, so that a reader can find them together.
"""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# --- frames and calls -------------------------------------------------------------------------------------------------
FRAME_BYTES_MAX = 512 * MIB  # Apache IoTDB's thrift_max_frame_size; a longer or negative length disconnects
RESPONSE_FRAME_BYTES_MAX = 16_384_000  # a longer frame ends the session of a Python or Go client
RESPONSE_BYTES_MAX = 15 * MIB  # rows, names and types in one response; the rest of the frame is overhead
NESTING_DEPTH_MAX = 64  # structs and containers within one frame; stock clients need 5
CONNECTIONS_MAX = 10_000  # Apache IoTDB's max_concurrent_client_num
CLIENT_DESCRIPTORS_SHARE = 0.75  # share of the process's file descriptors that clients may use
STATEMENT_CHARS_MAX = 4 * MIB  # length of a statement; a log entry could not hold more
STATEMENT_DEPTH_MAX = 200  # nested parentheses in a condition
EXPRESSION_DEPTH_MAX = 302  # levels of operators and calls; compiling takes three stack frames for each
STATEMENT_TOKENS_MAX = 100_000  # tokens per statement, under 1 s of parsing; a plain INSERT is exempt
INSERTED_TIME_MS_MAX = 10_000_000_000_000  # an INSERT of a 1.0+ client rejects larger timestamps as not in ms
STATEMENT_CACHE_ENTRIES_MAX = 1_000  # parsed statements that are cached by their text
STATEMENT_CACHE_CHARS_MAX = 4_096  # longer statements are not cached
QUERY_IDS_PER_NODE = 10**12  # node n's query ids start at n times this; enough for nine million nodes
STATEMENT_SHOWN_CHARS_MAX = 64 * KIB  # length of a statement in the process list and in logs
LOGGED_STATEMENT_CHARS_MAX = 1_000  # length of a statement in the slow query and administration logs
SESSION_QUERIES_MAX = 1_000  # open cursors of one session
FETCH_ROWS_DEFAULT = 10_000  # used if the client specifies no fetch size
FETCH_ROWS_MAX = 100_000  # larger fetch sizes are reduced to this
CLIENT_OUTPUT_BYTES_MAX = 1 * MIB  # unsent bytes of one client connection before its next request waits
CLIENT_STALL_MS_MAX = 300_000  # a client that reads nothing for this long is disconnected
PEER_OUTPUT_BYTES_MAX = 64 * MIB  # unsent bytes towards one peer before log traffic to it is dropped and probed again
PEER_CALLS_MAX = 10_000  # pending calls to one peer
PEER_PING_MS = 1_000  # interval between liveness checks of a peer connection that is in use
PEER_SILENCE_MS_MAX = 5_000  # a peer connection is closed if a ping takes longer; TCP would retry for 15 minutes
PEER_BACKOFF_MS_MAX = 1_000  # longest pause between two attempts to connect to a peer
PEER_CONNECT_MS_MAX = 2_000  # timeout for connecting to a peer; a live node accepts within milliseconds
PEER_CONNECT_WAIT_MS = 1_000  # how long a call waits for a connection before another node may be tried
PEER_RECONNECT_WAIT_MS = 50  # the same after a failed attempt, when the node is probably still down
FRAME_BYTES_BEFORE_LOGIN_MAX = 16 * MIB  # bounds the memory that an unauthenticated client can use
CALL_BYTES_MAX = 64 * MIB  # size of a call other than an insert; stock Java clients have the same limit
DECODE_INLINE_BYTES_MAX = 1 * MIB  # longer compressed values are decoded on a worker thread, ...
FRAME_INLINE_BYTES_MAX = 256 * KIB  # ... and so are longer frames: these may have 2,000 records of any shape
COLUMN_DECODER_BYTES_MAX = 4 * MIB  # largest tablet decoder memory that is kept for reuse
EXPANDED_TABLET_BYTES = 64 * MIB  # a compressed tablet may expand to this size, ...
EXPANDED_TABLET_RATIO = 8  # ... or to this multiple of its compressed size
LARGE_TABLET_BYTES = 8 * MIB  # compressed tablets that expand to more are decoded one at a time
RECEIVE_BYTES_MAX = 1 * GIB  # all incomplete frames on one port
SESSIONS_PER_CONNECTION_MAX = 100  # stock clients open one
PIPELINED_CALLS_MAX = 64  # complete frames of one client that are queued behind the current call
TLS_HANDSHAKE_MS_MAX = 10_000  # a connection is closed if its handshake takes longer
TLS_HANDSHAKES_MAX = 1_000  # pending handshakes per port; beyond this the oldest is closed
VERIFIED_PASSWORDS_MAX = 50_000  # cached password checks, with which a login takes microseconds
LOGINS_CHECKED_AT_ONCE = 4  # concurrent logins per user and address; a failed one counts until its response
FAILED_LOGINS_FREE = 3  # failed logins that are not delayed, to allow for typos
LOGIN_PAUSE_MS_FIRST = 250  # delay of the next failed login; doubles with each further failure
LOGIN_PAUSE_MS_MAX = 4_000  # these limits allow about 90,000 guesses a day from one address
LOGIN_WAIT_MS_MAX = 30_000  # how long a login may queue behind others of the same user and address
FAILED_LOGINS_FORGOTTEN_MS = 900_000  # the failure count is reset this long after the last failure
FAILED_LOGINS_TRACKED_MAX = 10_000  # pairs of user and address, some 500 bytes each; the oldest go first
RPC_PLANS_MAX = 4_096  # measurement lists whose record layout is cached
RPC_MEMO_BYTES_MAX = 16 * MIB  # size of the cache of decoded sections of insert calls

# --- schema -----------------------------------------------------------------------------------------------------------
TEMPLATES_MAX = 1_000  # device templates: each node keeps all of them
TEMPLATE_COLUMNS_MAX = 10_000  # series per template, so that a few log entries create them for a device
TTL_RULES_MAX = 1_000  # TTLs of paths, excluding those of databases; Apache IoTDB's ttl_rule_capacity

# --- monitoring -------------------------------------------------------------------------------------------------------
HOTTEST_DEVICES = 50  # number of most-written devices that each node reports
HOTTEST_WATCHED_MS = 60_000  # points per device are counted for this long after the last such request
CHECKUP_SYNCS_MAX = 50  # blocks that a checkup writes and syncs, one after another, ...
CHECKUP_SYNC_MS_MAX = 1_000  # ... for at most this long

# --- web port ---------------------------------------------------------------------------------------------------------
WEB_CONNECTIONS_MAX = 10_000  # default of web_max_connections
WEB_IDLE_MS_MAX = 30_000  # a connection without a complete request for this long is closed
LINK_IDLE_MS_MAX = 3_900_000  # the same after a request of a link, which may send only once an hour
WEB_METRICS_MS_MAX = 5_000  # a node that does not report its metrics within this time is shown as down
WEB_CALLS_MAX = 32  # default of web_max_requests
WEB_BODY_BYTES_MAX = 32 * MIB  # before and after decompression
WEB_SMALL_BODY_BYTES = 1 * MIB  # larger bodies are decoded, and larger results encoded, one at a time
WEB_LARGE_BODIES_MAX = 4  # large bodies in memory at a time; others wait
WEB_DECODED_BYTES_MAX = 256 * MIB  # size of one body's values as Python objects
WEB_BODY_MS_MAX = 60_000  # from the head of a request to the end of its body
WEB_UNSTREAMED_BYTES_MAX = 64 * MIB  # values buffered for a Grafana panel, or before a table query streams
WEB_SPOOL_MEMORY_BYTES = 4 * MIB  # a response with more JSON is buffered on disk
WEB_SPOOL_BYTES_MAX = 16 * GIB  # total size of the responses buffered on disk
WEB_SPOOL_FILES_MAX = 128
WEB_RESPONSE_BYTES_MAX = 192 * MIB  # size of a response that is buffered in memory for lack of disk space
WEB_STALL_MS_MAX = 300_000  # a client that reads nothing of its response for this long is disconnected
WEB_ROWS_DEFAULT = 10_000  # Apache IoTDB's rest_query_default_row_size_limit; a request may override it

# --- MQTT port --------------------------------------------------------------------------------------------------------
MQTT_CONNECTIONS_MAX = 10_000  # default of mqtt_max_connections
MQTT_CONNECT_MS_MAX = 10_000  # from the connection to the end of its first packet
MQTT_MESSAGES_OPEN_MAX = 100  # unstored messages per connection; beyond this, reading pauses
MQTT_BATCH_ROWS = 200  # rows per insert, which bounds the time on the event loop

# --- PostgreSQL port --------------------------------------------------------------------------------------------------
POSTGRES_CONNECTIONS_MAX = 1_000  # default of postgres_max_connections
COMPUTED_BYTES_MAX = 32 * MIB  # the results of all expressions in the VALUES of an INSERT
POSTGRES_LOGIN_MS_MAX = 60_000  # from the connection to the end of its login, which may be throttled
POSTGRES_STARTUP_BYTES_MAX = 10_000  # size of a message before the login
POSTGRES_MESSAGE_BYTES_MAX = STATEMENT_CHARS_MAX  # size of any other message of a client, and of a row of COPY

# --- consensus --------------------------------------------------------------------------------------------------------
ENTRY_BYTES_MAX = 4 * MIB  # size of a log entry; larger calls are split by group, then by rows
ENTRY_POINTS_BYTES_MAX = ENTRY_BYTES_MAX - 128  # size of an entry's points, excluding its header
ENTRY_BLOCKS_MAX = 65_000  # blocks of one entry, which also limits its shapes
INFLIGHT_MESSAGES_MAX = 64  # append messages on the way to one follower
INFLIGHT_BYTES_MAX = 16 * MIB  # total size of those messages
READS_WAITING_MAX = 4096  # pending leadership confirmations per group; the driver requests few at a time
APPEND_BYTES_MAX = 1 * MIB  # entries of one append message (one larger entry goes alone)
UNCOMMITTED_ENTRIES_MAX = 100_000  # proposed but uncommitted entries per group
UNAPPLIED_ENTRIES_MAX = 100_000  # committed but unapplied entries per group; beyond this a follower rejects more
READ_LAG_MAX = 1_000  # committed but unapplied entries that a read at consistency `mid` tolerates
UNCOMMITTED_BYTES_MAX = 64 * MIB  # proposed but uncommitted bytes per group; beyond this proposals are rejected
APPLY_BYTES_MAX = 1 * MIB  # bytes of entries applied per turn across all groups, and per batch of one group
APPLY_ENTRIES_MAX = 96  # the same as a count; even an entry with one row takes about 45 µs
COMMITTED_BYTES_PER_READY_MAX = 16 * MIB  # entries handed to apply at once
COMMITTED_ENTRIES_PER_READY_MAX = 100_000  # the same, in entries
SNAPSHOT_PIECE_BYTES = 4 * MIB  # snapshot data per call
SNAPSHOT_PIECES_IN_FLIGHT = 2  # full pieces per transfer: one is read while the other is written
SNAPSHOT_BYTES_PER_S = 1024 * MIB  # combined rate of all snapshots that a node sends
SNAPSHOT_BYTES_PER_S_MIN = 64 * MIB  # client latency does not slow a snapshot that restores redundancy below this
COPY_BYTES_PER_S = 1024 * MIB  # a node's send rate, and its receive rate, for slot moves and repairs
MOVE_ROUND_BYTES = 1 * MIB  # a move is fenced after a copy round smaller than this
MOVE_FINAL_BYTES_MAX = 16 * MIB  # a move is cancelled if its last allowed round copies more
MOVE_ROUNDS_MAX = 10
THROTTLE_MS_FIRST = 25.0  # write delay if a move's copy rounds do not shrink; doubles with each such round
THROTTLE_MS_MAX = 400.0
FENCE_SILENCE_MS_MAX = 1_200  # a fenced move is cancelled if the target's leader does not confirm it for this long
FENCE_MS_FIRST = 5_000  # a move is cancelled if its slots stay fenced for longer; both timeouts then double
FENCE_MS_MAX = 80_000  # where the doubling ends
FENCE_MS_INHERITED = 400  # the timeout under a new leader: clients have already waited for its election
COPY_SLOWDOWN_LOW = 1.4  # transfers speed up while clients see less than this multiple of their usual latency
COPY_SLOWDOWN_HIGH = 1.8  # transfers slow down above this multiple
COPY_BYTES_PER_S_FIRST = 104 * MIB  # the rate at which a transfer starts while clients are active
COPY_BYTES_PER_S_MIN = 8 * MIB  # client latency does not lower the rate any further
COPY_PIECE_BYTES_BUSY = 1 * MIB  # file data per call while clients are active
COPY_PIECE_BYTES_MIN = 64 * KIB  # file data per call under a low bandwidth limit
COPY_PIECES_QUEUED = 64  # pieces of other copies that a request may have to queue behind
COPY_PIECES_IN_FLIGHT = 4  # full pieces per copy, so that reads and writes overlap; half while clients are active
COPY_CALLS_IN_FLIGHT = 128  # per copy or snapshot; only the pieces of small files reach this number
COPY_FILE_BYTES_MIN = 4 * KIB  # a smaller piece counts as this much towards the rate, as it fills a disk block
COPY_SYNCS_IN_FLIGHT = 16  # concurrent syncs of received files
COPY_SYNCS_IN_FLIGHT_BUSY = 8  # the same while clients are active
COPY_UNSYNCED_BYTES = 16 * MIB  # a file being received is synced after this many bytes
COPY_UNSYNCED_BYTES_BUSY = 1 * MIB  # the same while clients are active, since the log shares the disk
MOVE_EMPTY_SLOTS_MAX = 2_000  # empty slots per move
MOVE_SHARDS_MAX = 48  # shards per move; they are fenced together, and adopted in one turn
MOVE_UNFLUSHED_SHARDS_MAX = 8  # those of them that have a memtable, which is flushed while their writes wait
MOVE_BYTES_MAX = 512 * MIB  # total size of the shards of one move
SNAPSHOTS_SENT_MAX = 2  # transfers that a node sends at once; others wait
FORWARD_HOPS_MAX = 3  # a request that is forwarded more often is in a routing loop
REQUESTS_AHEAD_MAX = 1 << 20  # distance between a node's oldest pending sequence number and its newest

# --- durable log ------------------------------------------------------------------------------------------------------
LOG_SEGMENT_BYTES = 64 * MIB  # one pre-allocated file
LOG_BLOCK_BYTES = 4 * KIB  # a batch starts on such a boundary
LOG_BATCH_BYTES_MAX = 16 * MIB  # one write and fdatasync
LOG_BYTES_MAX = 1 * GIB  # shards that pin more than this are flushed, oldest first
LOG_ENTRIES_MAX = 1_000_000  # per replica, for lagging members; Apache IoTDB's max_persist_raft_log_number_on_disk
DECODED_MAX = 64  # proposed inserts of a replica whose decoded rows are kept until they are applied, ...
DECODED_BYTES_MAX = 256 * KIB  # ... up to this many bytes
LOG_CACHE_ENTRIES_MAX = 100_000  # recent entries kept in memory for followers
LOG_CACHE_BYTES_MAX = 64 * MIB  # recent entries kept in memory for followers
LOG_READ_AHEAD_BYTES = 4 * MIB  # old entries that are read on a worker before a lagging follower needs them
LOG_READ_AHEAD_RUNS = 1_000  # the same, as a number of records
LOG_COMPRESS_BYTES_MIN = 4 * KIB  # smaller appends are not compressed: they fit in one block anyway
LOG_SAMPLE_BYTES = 4 * KIB  # size of the sample that decides whether compression is worthwhile
LOG_COMPRESS_RATIO_MAX = 0.75  # data that compresses worse than this is stored uncompressed
START_RESERVE_DIVISOR = 4  # a segment's size divided by this is reserved on disk for the next start
LOG_SPARE_SEGMENTS = 2  # always pre-allocated, so that a full disk does not stop elections and deletes

# --- schema and partition ---------------------------------------------------------------------------------------------
PROCESSES_MAX = 64  # nodes that one supervisor runs
SLOTS = 10_000  # as in Apache IoTDB; the slot table has an owner and an epoch for each
SLOT_SALT = 2333  # seed of the slot hash
PARTITIONS_PER_DATABASE_MAX = 10_000  # a client that sends ns instead of ms would open one per row
OPEN_STATEMENTS_MAX = 1_000  # statements in the queue of one table
UNFINISHED_CORRECTIONS_MAX = 16  # per table
RECEIPTS_MAX = 256  # per table: statements that are remembered in case a driver resends them
RECEIPT_LIFETIME_MS = 600_000  # from the end of such a statement
STATEMENT_LEASE_MS = 5_000  # a queued statement is aborted if its coordinator is silent for this long
OPEN_INTENTS_MAX = 1_000  # unfinished deletes of one database
PATH_NODES_MAX = 256  # levels of a path
PATH_CHARS_MAX = 65_535
TAG_BYTES_MAX = 700  # tags and attributes of one series (tag_attribute_total_size)
TABLES_MAX = 10_000  # tables and views of a cluster, and also its databases of tables
TABLE_COLUMNS_MAX = 4_999  # with the row marker, a full row fits in one tablet
TABLE_TAGS_MAX = 100
TABLE_NAME_CHARS_MAX = 255  # length of a table or column name
TABLE_COMMENT_CHARS_MAX = 4_096
TABLE_ATTRIBUTE_BYTES_MAX = 64 * KIB  # all attributes of one device of a table
QUERY_SERIES_MAX = 1_000  # max_deduplicated_path_num
RESULT_COLUMNS_MAX = 100_000  # for 0.13+ clients, while that key has its default value
SERIES_CACHE_MAX = 1_000_000  # resolved series that a coordinator caches

# --- storage ----------------------------------------------------------------------------------------------------------
PAGE_ROWS = 10_240  # rows of a long page in flushed files
COMPACTED_PAGE_ROWS = 32_768  # the same in compacted files: 2 % smaller, and still decoded in 0.1 ms
LATEST_CACHE_BYTES = 48 * MIB  # cached latest points, per replica
PAGE_CACHE_BYTES = 32 * MIB  # decoded pages that a replica caches; a page that is read only once is not cached
MEMTABLE_FLUSH_BYTES = 64 * MIB  # a shard's memtable of this size is sealed
MEMTABLE_FLUSH_AGE_MS = 3_600_000
MEMTABLE_BYTES_MAX = 512 * MIB  # default limit for all memtables of a node, including sealed ones
SHARED_MEMTABLE_BYTES = MIB  # shards with at most this much in memory are flushed into a shared file
SHARED_SHARDS_MIN = 4  # such shards that a database needs for a shared file
SHARED_SHARDS_MAX = 1_024  # shards per shared flush, since their states change on the event loop
SHARED_FLUSH_BYTES = 64 * MIB  # total memtable size of one shared flush
SHARED_COMPACTED_MAX = 256  # shards that one compaction brings into a shared file
COMPACTION_BYTES_PER_S = 16 * MIB  # compaction's write rate per node
TABLET_ROWS_MAX = 1_000_000
TABLET_COLUMNS_MAX = 5_000
SCAN_BATCH_ROWS = 10_000  # rows of one batch between operators and between nodes
SCAN_BATCH_BYTES = 4 * MIB  # size of a batch of long strings; bounds the cost of reading only the first rows
SCAN_RESPONSE_BYTES_MAX = 32 * MIB  # the most that a coordinator may ask a data group for instead
QUERY_MEMORY_BYTES = 256 * MIB  # default of query_memory_mb
NODE_QUERY_MEMORY_BYTES = 384 * MIB  # lowest default of node_query_memory_mb; leaves a node of 1 GiB enough for writes
SMALL_QUERY_BYTES = 4 * MIB  # only queries up to this size may use ...
SMALL_QUERY_DIVISOR = 8  # ... the last eighth of the node's budget
CURSORS_MAX = 1_000  # open scans of one node
CURSOR_IDLE_MS_MAX = 300_000  # a cursor that is idle for longer is closed
INLINE_MS_MAX = 6  # CPU time of a query's step on the event loop; beyond it, worker threads take over
INLINE_TURN_MS = 2  # of such steps in one turn of the event loop, after which writes get theirs
INLINE_WAIT_MS_MAX = 2  # how long an inline query waits for a lock that another thread holds
INLINE_SORTED_MAX = 200_000  # cells that an inline query sorts at a time
INLINE_PIECES_MAX = 400  # devices times shards of an inline read
INLINE_CELLS_MAX = 50_000  # cells that a program reads
INLINE_SLOW_SHAPES_MAX = 1_000  # tracked statement shapes that exceeded the time limit
INLINE_SKIPS_FIRST = 2  # executions for which such a shape stays off the event loop; doubles after each failure
INLINE_SKIPS_MAX = 256  # upper bound of that number
SELECT_LISTS_BYTES_MAX = 32 * MIB  # compiled select lists that are cached
MATCHED_SERIES_CACHED_MAX = 100  # series of one such list
RESULT_CACHE_BYTES = 16 * MIB  # total size of the results that are cached until their data changes
CACHED_RESULT_BYTES_MAX = 8 * KIB  # size of the values of one cached result
RECORDED_DEPENDENCIES_MAX = 1_000  # shards, and series, of a cached result: each hit validates them
SCAN_FAILURES_MAX = 8  # consecutive failures after which a scan that lost its node is aborted

# --- continuous queries -----------------------------------------------------------------------------------------------
CONTINUOUS_QUERIES_MAX = 1_000  # per cluster: each adds an entry to the meta log for every window
CONTINUOUS_CHARS_MAX = 64 * KIB  # length of the statement, which is stored in the meta state
CONTINUOUS_EVERY_MS_MIN = 1_000  # Apache IoTDB's continuous_query_minimum_every_interval
CONTINUOUS_RUNNING_MAX = 4  # windows at a time, of different queries; others wait
CONTINUOUS_RETRY_MS = 1_000  # pause after a failure
CONTINUOUS_TRIES = 5  # attempts before a window that fails with a non-transient error is skipped

# --- time -------------------------------------------------------------------------------------------------------------
HEARTBEAT_INTERVAL_MS = 100
ELECTION_TIMEOUT_MS = 500  # the actual timeout is random, between this and twice this
CLOCK_DRIFT_MAX = 0.2  # fraction by which a leader's clock may run slower than a follower's; chrony slews by 8 %
PROMISE_MS_MAX = 1_000  # longest refusal to vote after a leader's heartbeat; also applies after every start
WRITE_TIMEOUT_MS = 30_000
READ_TIMEOUT_MS = 30_000
QUERY_TIMEOUT_MS = 60_000
LEAVING_QUERIES_MS_MAX = 30_000  # how long a leaving node lets its clients read open results
CONNECT_TIMEOUT_MS = 20_000
LOOP_BLOCKED_MS_MAX = 10  # longer work goes to a worker thread

# --- worker threads ---------------------------------------------------------------------------------------------------
SHORT_THREADS = 4  # for packing, decoding and other brief work
MAINTENANCE_THREADS = 4  # for flushes, compaction and copies
SYNC_THREADS = 16  # for syncs of received files; they only wait for the disk
BACKUP_THREADS = 8  # more than a job has transfers, so that its lock is renewed on time
OUTSIDE_THREADS = 4  # for configuration files and certificates
ENGINE_THREADS = 18  # table queries that compute at the same time, including the reserve for short ones
FRAGMENT_THREADS = 5  # fragments of table queries that compute at the same time
PASSWORD_THREADS = 1  # hashing occupies a core, and a burst of logins must leave the other cores free
LONG_THREADS_MAX = 200  # query computations in progress; only a few of them run at a time
LONG_THREADS_FIRST = 4  # running computations that started recently
LONG_THREADS_TURNS = 2  # running older computations; they take turns, since threads share the interpreter
LONG_TURN_MS = 100  # length of one such time slice

# --- numbers ----------------------------------------------------------------------------------------------------------
INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
EXACT_DOUBLE_MAX = 1 << 53  # a double holds every integer up to this magnitude
