"""Settings of one replica."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from iotdb_cluster.common import limits
from iotdb_cluster.common.errors import check
from iotdb_cluster.raft.message import LOCAL_APPLY, NO_NODE, LogView


@dataclass(slots=True)
class Config:
    """The settings of one Raft replica. `id` is its id in the group, and `random` draws its election timeouts.

    Times are ticks. Sizes are bytes as `Entries.byte_size` counts them, which gives each entry a fixed cost, so that a
    limit of bytes bounds the number of entries too; `uncommitted_bytes_max` counts payloads only. `applied` is the last
    index that the state machine holds at the start. `configured` is the index of the entry that the stored
    configuration comes from, which may be later: entries up to there do not change the members again.
    """

    id: int
    log: LogView
    random: Random
    applied: int = 0
    configured: int = 0
    election_tick: int = 10
    heartbeat_tick: int = 1
    pre_vote: bool = True  # poll before raising the term, so that a rejoining replica does not disrupt the group
    check_quorum: bool = True  # a leader steps down after an election timeout without contact with a majority
    lease_reads: bool = False  # serve reads under the leader's lease, which relies on clock rates
    # a voter's read request counts as its confirmation, which suffices with three voters
    requester_confirms_reads: bool = False
    promise_ms: int = 0  # how long it refuses votes after confirming a leader's read; below `election_tick`
    # how long it refuses votes after a start, to honour promises of its previous process
    initial_promise_ticks: int = 0
    async_storage_writes: bool = False
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False  # otherwise a removed leader goes on until it has handed over
    message_bytes_max: int = limits.APPEND_BYTES_MAX
    reprobe_bytes_max: int = 0  # of a probe that repeats an unanswered one; 0: `message_bytes_max`
    inflight_messages_max: int = limits.INFLIGHT_MESSAGES_MAX
    inflight_bytes_max: int = limits.INFLIGHT_BYTES_MAX  # 0: no limit
    uncommitted_bytes_max: int = limits.UNCOMMITTED_BYTES_MAX
    committed_bytes_per_ready_max: int = limits.COMMITTED_BYTES_PER_READY_MAX
    committed_entries_per_ready_max: int = limits.COMMITTED_ENTRIES_PER_READY_MAX
    reads_waiting_max: int = limits.READS_WAITING_MAX  # unconfirmed reads; further ones are dropped and must be retried
    durable_candidacy: bool = True  # a candidate syncs its term, vote and log before it requests votes; etcd does not
    check_single_leader: bool = True  # fail if a term has two leaders, which etcd's test harness can fabricate

    def verify(self) -> None:
        """Check that the settings are consistent. Raises InvariantViolation."""
        # The two highest ids address the replica's own state machine and log writer.
        check(NO_NODE < self.id < LOCAL_APPLY, "invalid replica id %d", self.id)

        # Followers must get a heartbeat within each election timeout, or they would campaign against a healthy leader.
        check(self.heartbeat_tick > 0, "invalid heartbeat_tick %d", self.heartbeat_tick)
        check(
            self.election_tick > self.heartbeat_tick, "election_tick %d must exceed heartbeat_tick", self.election_tick
        )

        # Each limit must let some work through, or the group would stall.
        check(self.inflight_messages_max > 0, "invalid inflight_messages_max %d", self.inflight_messages_max)
        check(
            self.inflight_bytes_max == 0 or self.inflight_bytes_max >= self.message_bytes_max,
            "invalid in-flight limit of %d bytes for messages of %d bytes",
            self.inflight_bytes_max,
            self.message_bytes_max,
        )
        check(self.uncommitted_bytes_max > 0, "invalid uncommitted_bytes_max %d", self.uncommitted_bytes_max)
        check(self.reads_waiting_max > 0, "invalid reads_waiting_max %d", self.reads_waiting_max)
        check(
            self.committed_bytes_per_ready_max > 0,
            "invalid committed_bytes_per_ready_max %d",
            self.committed_bytes_per_ready_max,
        )
        check(
            self.committed_entries_per_ready_max > 0,
            "invalid committed_entries_per_ready_max %d",
            self.committed_entries_per_ready_max,
        )

        # Without the quorum check, a leader that is cut off would never step down, and would serve stale reads.
        check(self.check_quorum or not self.lease_reads, "lease reads need check_quorum")
