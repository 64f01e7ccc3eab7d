"""Every bound of the server: its unit is in its name, its reason beside it.

A bound that one room alone needs stands here too, so that a reader finds what is finite in one place.
"""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# --- frames and calls -------------------------------------------------------------------------------------------------
FRAME_BYTES_MAX = 512 * MIB  # the original's thrift_max_frame_size: a longer or negative length ends the connection
ANSWER_BYTES_MAX = 16_384_000  # a longer frame ends the session of a Python or Go client
RESPONSE_BYTES_MAX = 15 * MIB  # of rows, names and types in one answer; the rest is for what frames them
NESTING_DEPTH_MAX = 64  # structs and containers within one frame; stock clients need 5
CONNECTIONS_MAX = 10_000  # the original's max_concurrent_client_num
CLIENT_DESCRIPTORS_PART = 0.75  # of the files that the process may open: clients beyond are refused
STATEMENT_CHARS_MAX = 4 * MIB  # a statement's text; also an entry could not carry more
STATEMENT_DEPTH_MAX = 200  # nested parentheses in a condition
EXPRESSION_DEPTH_MAX = 302  # levels of operators and calls; compiling takes three stack frames for each
STATEMENT_TOKENS_MAX = 100_000  # words and symbols of one statement, below 1 s of parsing (a plain INSERT is not bound)
INSERTED_TIME_MS_MAX = 10_000_000_000_000  # of INSERT by clients of 1.0 and later: what is more is no ms, they say
STATEMENT_CACHE_ENTRIES_MAX = 1_000  # parsed statements that are remembered by their text
STATEMENT_CACHE_CHARS_MAX = 4_096  # longer texts are not remembered
QUERY_IDS_PER_NODE = 10**12  # query ids of node n follow n times this: they tell the node, for nine million nodes
STATEMENT_SHOWN_CHARS_MAX = 64 * KIB  # of a statement in the process list and in logs
LOGGED_STATEMENT_CHARS_MAX = 1_000  # ... in the logs of slow queries and of administration
SESSION_QUERIES_MAX = 1_000  # open cursors of one session
FETCH_ROWS_DEFAULT = 10_000  # where the client names none
FETCH_ROWS_MAX = 100_000  # a client that asks for more gets blocks of this many
CLIENT_OUTPUT_BYTES_MAX = 1 * MIB  # unsent bytes of one client connection before its next request waits
CLIENT_STALL_MS_MAX = 300_000  # a client that takes nothing for so long is disconnected
PEER_OUTPUT_BYTES_MAX = 64 * MIB  # unsent bytes towards one peer before log traffic to it is dropped and probed again
PEER_CALLS_MAX = 10_000  # unanswered calls towards one peer
PEER_PING_MS = 1_000  # a peer connection that is written to is asked this often whether it lives
PEER_SILENCE_MS_MAX = 5_000  # ... and ended when the answer takes longer: TCP alone would try for a quarter of an hour
PEER_BACKOFF_MS_MAX = 1_000  # longest pause between two attempts to connect to a peer
PEER_CONNECT_MS_MAX = 2_000  # an attempt to connect to a peer; a node that is up answers within milliseconds
PEER_CONNECT_WAIT_MS = 1_000  # a call waits so long for a connection to be made, then another node may be asked
PEER_RECONNECT_WAIT_MS = 50  # the same where the last attempt failed: the node is probably still away
FRAME_BYTES_BEFORE_LOGIN_MAX = 16 * MIB  # nobody unknown makes a node keep more
CALL_BYTES_MAX = 64 * MIB  # a call that is no insert; stock Java clients refuse frames above it themselves
DECODE_INLINE_BYTES_MAX = 1 * MIB  # longer compressed values are decoded on a worker thread, ...
FRAME_INLINE_BYTES_MAX = 256 * KIB  # ... and so are longer frames: these may have 2,000 records of any shape
COLUMN_DECODER_BYTES_MAX = 4 * MIB  # memory of a decoder of packed tablets that is kept for the next one
EXPANDED_TABLET_BYTES = 64 * MIB  # a compressed tablet may expand to this size, ...
EXPANDED_TABLET_RATIO = 8  # ... or to so many times its own
LARGE_TABLET_BYTES = 8 * MIB  # compressed tablets that expand to more are decoded one at a time
RECEIVE_BYTES_MAX = 1 * GIB  # all incomplete frames on one port
SESSIONS_PER_CONNECTION_MAX = 100  # stock clients open one
PIPELINED_CALLS_MAX = 64  # whole frames of one client that wait for the one before them
TLS_HANDSHAKE_MS_MAX = 10_000  # from the connection to the end of the handshake; then it is ended
TLS_HANDSHAKES_MAX = 1_000  # connections of one port that have not come so far; beyond it the oldest is ended
VERIFIED_PASSWORDS_MAX = 50_000  # whose next login costs microseconds
LOGINS_CHECKED_AT_ONCE = 4  # of one user from one address; each that failed counts until it is answered
FAILED_LOGINS_FREE = 3  # ... are answered at once: everybody mistypes
LOGIN_PAUSE_MS_FIRST = 250  # so long the next one is held back, twice as long each further one
LOGIN_PAUSE_MS_MAX = 4_000  # with these numbers some 90,000 guesses a day from one address
LOGIN_WAIT_MS_MAX = 30_000  # an attempt waits so long behind others of its user and address
FAILED_LOGINS_FORGOTTEN_MS = 900_000  # after the last one
FAILED_LOGINS_TRACKED_MAX = 10_000  # pairs of user and address, some 500 bytes each; the oldest go first
RPC_PLANS_MAX = 4_096  # lists of measurements whose record layout is remembered
RPC_MEMO_BYTES_MAX = 16 * MIB  # sections of insert calls that are remembered with their meaning

# --- schema -----------------------------------------------------------------------------------------------------------
TEMPLATES_MAX = 1_000  # device templates: each node keeps all of them
TEMPLATE_COLUMNS_MAX = 10_000  # series of one: a device gets them by a few entries
TTL_RULES_MAX = 1_000  # TTLs of paths beside those of storage groups; the original's ttl_rule_capacity

# --- looking at a cluster ---------------------------------------------------------------------------------------------
HOTTEST_DEVICES = 50  # that get most points; each node names so many
HOTTEST_WATCHED_MS = 60_000  # nobody has asked for so long: they are not counted any more
CHECKUP_SYNCS_MAX = 50  # blocks that a checkup writes and syncs, one after another, ...
CHECKUP_SYNC_MS_MAX = 1_000  # ... and no longer than this

# --- web port ---------------------------------------------------------------------------------------------------------
WEB_CONNECTIONS_MAX = 10_000  # default of web_max_connections
WEB_IDLE_MS_MAX = 30_000  # a connection on which no whole request arrives for so long is ended
WEB_FIGURES_MS_MAX = 5_000  # a node that does not tell its figures within is not up
WEB_CALLS_MAX = 32  # default of web_max_requests
WEB_BODY_BYTES_MAX = 32 * MIB  # before and after decompression
WEB_SMALL_BODY_BYTES = 1 * MIB  # larger bodies are decoded, and larger results encoded, one at a time
WEB_LARGE_BODIES_MAX = 4  # in memory at a time; others wait
WEB_DECODED_BYTES_MAX = 256 * MIB  # of the values of one body as Python objects
WEB_BODY_MS_MAX = 60_000  # from the head of a request to the end of its body
WEB_UNSTREAMED_BYTES_MAX = 64 * MIB  # of the values of a table query before its response starts; of a Grafana panel
WEB_SPOOL_MEMORY_BYTES = 4 * MIB  # a response with more JSON is buffered on disk
WEB_SPOOL_BYTES_MAX = 16 * GIB  # of all responses on disk
WEB_SPOOL_FILES_MAX = 128
WEB_RESPONSE_BYTES_MAX = 192 * MIB  # of a response that is buffered in memory for lack of disk space
WEB_ANSWER_MS_MAX = 300_000  # a client that reads nothing of its response for this long is disconnected
WEB_ROWS_DEFAULT = 10_000  # the original's rest_query_default_row_size_limit; a call may name another number

# --- MQTT port --------------------------------------------------------------------------------------------------------
MQTT_CONNECTIONS_MAX = 10_000  # default of mqtt_max_connections
MQTT_CONNECT_MS_MAX = 10_000  # from the connection to the end of its first packet
MQTT_MESSAGES_OPEN_MAX = 100  # of one connection that are not stored yet; then no more are read from it
MQTT_ROWS_TOGETHER = 200  # of one call: the node's loop is held no longer

# --- consensus --------------------------------------------------------------------------------------------------------
ENTRY_BYTES_MAX = 4 * MIB  # one log entry; larger calls are cut by group, then by rows
ENTRY_POINTS_BYTES_MAX = ENTRY_BYTES_MAX - 128  # of its points, without its header
ENTRY_BLOCKS_MAX = 65_000  # blocks of one entry, which also limits its shapes
INFLIGHT_MESSAGES_MAX = 64  # append messages on the way to one follower
INFLIGHT_BYTES_MAX = 16 * MIB  # their bytes
READS_WAITING_MAX = 4096  # confirmations of its lead that a group's leader has open; a driver asks for few at a time
APPEND_BYTES_MAX = 1 * MIB  # entries of one append message (one larger entry goes alone)
UNCOMMITTED_ENTRIES_MAX = 100_000  # the same, in entries
UNAPPLIED_ENTRIES_MAX = 100_000  # committed and not applied, a group; beyond it a follower takes no more
READ_LAG_MAX = 1_000  # committed entries that a replica may lack where `mid` reads it as it is
UNCOMMITTED_BYTES_MAX = 64 * MIB  # proposed and not committed, a group; beyond it proposals are refused
APPLY_BYTES_MAX = 1 * MIB  # entries that are applied in one loop turn: of all groups, and at once of one
APPLY_ENTRIES_MAX = 512  # the same, in entries: one of a row takes some 6 us
COMMITTED_BYTES_PER_READY_MAX = 16 * MIB  # entries handed to apply at once
COMMITTED_ENTRIES_PER_READY_MAX = 100_000  # the same, in entries
SNAPSHOT_PIECE_BYTES = 4 * MIB  # of a file of a snapshot, in one call
SNAPSHOT_PIECES_IN_FLIGHT = 2  # of one transfer: one is read while the other is written
SNAPSHOT_BYTES_PER_S = 64 * MIB  # of all snapshots that a node sends
MIGRATION_BYTES_PER_S = 1024 * MIB  # of units that a node sends, and that it receives, for moves and repairs
MOVE_ROUND_BYTES = 1 * MIB  # a round of a move that brought less is followed by the fence
MOVE_FINAL_BYTES_MAX = 16 * MIB  # a move whose last round before the fence brings more is given up
MOVE_ROUNDS_MAX = 10
SLOWED_MS_FIRST = 25.0  # so long a write waits for slots whose rounds do not shrink, twice as long with each such round
SLOWED_MS_MAX = 400.0
FENCE_MS_MAX = 1_200  # so long slots may be without an owner; then they stay where they were
FENCE_MS_INHERITED = 400  # ... of a leader that finds them so: clients have waited for its election already
COPY_BUSY_BYTES_PER_S = 8 * MIB  # ... and no more than this while clients are served
COPY_PIECE_BYTES_BUSY = 256 * KIB  # of a file of a unit, in one call, while clients are served
COPY_PIECE_BYTES_MIN = 64 * KIB  # ... of a narrow bandwidth
COPY_PIECES_QUEUED = 64  # pieces that a node is asked for by other copies at once: a call for one waits behind them
COPY_PIECES_IN_FLIGHT = 4  # of one copy: some are read while others are written; one while clients are served
COPY_SYNCS_IN_FLIGHT = 2  # files that are synced while the next one comes; none while clients are served
COPY_UNSYNCED_BYTES = 64 * MIB  # written of a file before it is synced on the way
COPY_UNSYNCED_BYTES_BUSY = 1 * MIB  # ... while clients are served: logs are synced on the same disk
FOREGROUND_OPERATIONS_PER_S = 2  # entries and reads of data groups; above it clients are being served
MOVE_EMPTY_SLOTS_MAX = 2_000  # slots that hold nothing, moved at once
MOVE_UNITS_MAX = (
    8  # units of one move of slots that hold some: they are fenced together, and flushed and synced behind it
)
MOVE_BYTES_MAX = 512 * MIB  # ... and their bytes
SNAPSHOTS_SENT_MAX = 2  # transfers that a node sends at once; others wait
FORWARD_HOPS_MAX = 3  # a request forwarded more often is going round in circles
REQUESTS_AHEAD_MAX = 1 << 20  # sequence numbers of a node between its lowest unanswered request and its newest

# --- durable log ------------------------------------------------------------------------------------------------------
LOG_SEGMENT_BYTES = 64 * MIB  # one pre-allocated file
LOG_BLOCK_BYTES = 4 * KIB  # a batch starts on such a boundary
LOG_BATCH_BYTES_MAX = 16 * MIB  # one write and fdatasync
LOG_BYTES_MAX = 1 * GIB  # units that pin more than this are flushed, oldest first
LOG_ENTRIES_MAX = 1_000_000  # of one replica, for members that lag; the original's max_persist_raft_log_number_on_disk
DECODED_MAX = 64  # proposed inserts of a replica whose decoded rows are kept until they are applied, ...
DECODED_BYTES_MAX = 256 * KIB  # ... with no more bytes than these
LOG_CACHE_ENTRIES_MAX = 100_000  # recent entries kept in memory for followers
LOG_CACHE_BYTES_MAX = 64 * MIB  # recent entries kept in memory for followers
LOG_READ_AHEAD_BYTES = 4 * MIB  # old entries that are read on a worker before a lagging follower needs them
LOG_READ_AHEAD_RUNS = 1_000  # the same, as a number of records
LOG_COMPRESS_BYTES_MIN = 4 * KIB  # payloads of an append: fewer fit in the block that is written anyway
LOG_SAMPLE_BYTES = 4 * KIB  # compressed first, to see whether it pays for all
LOG_COMPRESS_RATIO_MAX = 0.75  # compressed bytes to plain ones; above it they stay as they are
START_ROOM_PART = 4  # this part of a segment's size is kept on the disk for the next start
LOG_SPARE_SEGMENTS = 2  # always pre-allocated, so that a full disk does not stop elections and deletes

# --- schema and partition ---------------------------------------------------------------------------------------------
PROCESSES_MAX = 64  # nodes that one supervisor runs
SLOTS = 10_000  # fixed by the original; the table is 10,000 owners and epochs
SLOT_SALT = 2333  # seed of the slot hash
PARTITIONS_PER_STORAGE_GROUP_MAX = 10_000  # a client that sends ns for ms would open one a row
OPEN_STATEMENTS_MAX = 1_000  # in the queue of one table
STATEMENT_LEASE_MS = 5_000  # a queued statement is aborted if its coordinator is silent for this long
OPEN_INTENTS_MAX = 1_000  # unfinished deletes of one storage group
PATH_NODES_MAX = 256  # levels of a path
PATH_CHARS_MAX = 65_535
TAG_BYTES_MAX = 700  # tags and attributes of one series (tag_attribute_total_size)
TABLES_MAX = 10_000  # tables and views of a cluster, and also its databases of tables
TABLE_COLUMNS_MAX = 4_999  # with the row marker, a full row fits in one tablet
TABLE_TAGS_MAX = 100
TABLE_NAME_CHARS_MAX = 255  # of a table or column
TABLE_COMMENT_CHARS_MAX = 4_096
TABLE_ATTRIBUTE_BYTES_MAX = 64 * KIB  # all attributes of one device of a table
QUERY_SERIES_MAX = 1_000  # max_deduplicated_path_num
RESULT_COLUMNS_MAX = 100_000  # for 0.13+ clients, while that key has its default value
SERIES_CACHE_MAX = 1_000_000  # resolved series that a coordinator remembers

# --- storage ----------------------------------------------------------------------------------------------------------
STATISTICS_ROWS = 1_024  # rows of a statistics block
PAGE_ROWS = 10_240  # rows of a page, a multiple of STATISTICS_ROWS
COMPACTED_PAGE_ROWS = 32_768  # ... in compacted files: 2 % smaller, and still decoded in 0.1 ms
LATEST_CACHE_BYTES = 48 * MIB  # cached latest points, per replica
PAGE_CACHE_BYTES = 32 * MIB  # decoded pages that a replica caches; a page that is read only once is not cached
MEMTABLE_FLUSH_BYTES = 64 * MIB  # a unit's memtable of this size is sealed
MEMTABLE_FLUSH_AGE_MS = 3_600_000
MEMTABLE_BYTES_MAX = 512 * MIB  # all memtables of a node, waiting ones included, where the configuration names none
SHARED_MEMTABLE_BYTES = 256 * KIB  # units with no more in memory are flushed into one file, ...
SHARED_UNITS_MIN = 4  # ... if there are so many of a storage group, ...
SHARED_UNITS_MAX = 1_024  # ... at most so many at a time, since their states change on the event loop, ...
SHARED_FLUSH_BYTES = 64 * MIB  # ... with no more in memory
SHARED_COMPACTED_MAX = 256  # units that one compaction brings into a shared file
COMPACTION_BYTES_PER_S = 16 * MIB  # what compaction writes on a node
TABLET_ROWS_MAX = 1_000_000
TABLET_COLUMNS_MAX = 5_000
SCAN_BATCH_ROWS = 10_000  # rows of one batch between operators and between nodes
SCAN_BATCH_BYTES = 4 * MIB  # of one batch of long texts: a query that reads its first rows alone costs no more
QUERY_MEMORY_BYTES = 256 * MIB  # default of query_memory_mb
NODE_QUERY_MEMORY_BYTES = 384 * MIB  # default of node_query_memory_mb; leaves a node of 1 GiB enough for writes
SMALL_QUERY_BYTES = 4 * MIB  # only queries up to this size may use ...
SMALL_QUERY_PART = 8  # ... the last eighth of the node's budget
CURSORS_MAX = 1_000  # open scans of one node
CURSOR_IDLE_MS_MAX = 300_000  # an untouched cursor ends
INLINE_MS_MAX = 6  # CPU time of a query on the event loop; a longer one restarts on the distributed path
INLINE_WAIT_MS_MAX = 2  # its wait for a lock that another thread holds
INLINE_SORTED_MAX = 200_000  # cells that it sorts at a time
INLINE_SERIES_MAX = 200  # series that it reads
INLINE_PIECES_MAX = 400  # its series times its time partitions
INLINE_CELLS_MAX = 50_000  # cells in one batch of its rows
INLINE_SLOW_SHAPES_MAX = 1_000  # tracked statement shapes that exceeded the time limit
INLINE_SKIPS_FIRST = 2  # executions for which such a shape skips the fast path; doubles after each failure
INLINE_SKIPS_MAX = 256  # upper bound of that number
SELECT_LISTS_CACHED_MAX = 1_000  # compiled select lists
MATCHES_CACHED_MAX = 1_000  # patterns whose matching series are cached
MATCHED_SERIES_CACHED_MAX = 100  # series of one such pattern
RESULT_CACHE_BYTES = 16 * MIB  # of results that are cached until their data changes, ...
CACHED_RESULT_BYTES_MAX = 8 * KIB  # ... and of the values of each
RECORDED_DEPENDENCIES_MAX = 1_000  # units, and series, of a cached result: each hit validates them
SCAN_FAILURES_MAX = 8  # in a row, before a scan that lost its node is given up

# --- continuous queries -----------------------------------------------------------------------------------------------
CONTINUOUS_QUERIES_MAX = 1_000  # of a cluster: each takes an entry of meta's log for every window
CONTINUOUS_CHARS_MAX = 64 * KIB  # of such a statement, which stays in meta's state
CONTINUOUS_EVERY_MS_MIN = 1_000  # the original's continuous_query_minimum_every_interval
CONTINUOUS_RUNNING_MAX = 4  # windows at a time, of different queries; others wait
CONTINUOUS_RETRY_MS = 1_000  # after a failure
CONTINUOUS_TRIES = 5  # of a window that fails for a reason that does not pass by itself; then it is left out

# --- time -------------------------------------------------------------------------------------------------------------
HEARTBEAT_INTERVAL_MS = 100
ELECTION_TIMEOUT_MS = 500  # randomised to twice
CLOCK_DRIFT_MAX = 0.2  # by which a leader's clock may be slower than those of its followers; chrony corrects by 8 %
PROMISE_MS_MAX = 1_000  # after a leader's heartbeat; every start waits that long before it votes
WRITE_TIMEOUT_MS = 30_000
READ_TIMEOUT_MS = 30_000
QUERY_TIMEOUT_MS = 60_000
LEAVING_QUERIES_MS_MAX = 30_000  # a node that leaves lets its clients read open results for so long
CONNECT_TIMEOUT_MS = 20_000
LOOP_BLOCKED_MS_MAX = 10  # longer work goes to a worker thread

# --- worker threads ---------------------------------------------------------------------------------------------------
SHORT_THREADS = 4  # for packing, decoding and other work of moments
UPKEEP_THREADS = 4  # for flushes, compaction and copies
ENGINE_THREADS = 18  # table queries that compute at the same time, including the reserve for short ones
FRAGMENT_THREADS = 4  # fragments of table queries that compute at the same time
PASSWORD_THREADS = 1  # hashing takes a core: many logins at once are to leave the others to everybody else
LONG_THREADS_MAX = 200  # queries' computations that have begun; only a few of them run at a time:
LONG_THREADS_FIRST = 4  # ... of those that began a moment ago
LONG_THREADS_TURNS = 2  # ... of the others, which take turns: threads of one process share an interpreter
LONG_TURN_MS = 100  # so long each has its turn

# --- numbers ----------------------------------------------------------------------------------------------------------
INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
