"""Observes the Raft messages that simulated nodes send, and checks that a restart keeps what they vouched for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from unittest.mock import patch

from iotdb_cluster.cluster.multiraft import PeerOutbox, RaftGroup
from iotdb_cluster.cluster.multiraft.fast_path import AckRow, AppendRow
from iotdb_cluster.raft import Entries, EntryType, Message, MessageType

FROM_LEADER: Final = frozenset((MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP, MessageType.TIMEOUT_NOW))


@contextmanager
def watch_sent_messages(on_sent: Callable[[RaftGroup, Message], None]) -> Iterator[None]:
    """Call `on_sent(sender, message)` for every Raft message, including the fast path's entries and responses."""
    post = PeerOutbox.post
    append = PeerOutbox.append
    acknowledge = PeerOutbox.acknowledge

    def watched_post(outbox: PeerOutbox, node: int, group: RaftGroup, message: Message, unordered: bool) -> None:
        on_sent(group, message)
        post(outbox, node, group, message, unordered)

    def watched_append(outbox: PeerOutbox, node: int, group: RaftGroup, row: AppendRow, payload: bytes) -> None:
        _, _, target, source, term, log_term, index, commit, _ = row
        entry = Entries(index + 1, [term], [EntryType.NORMAL], [payload])
        on_sent(group, Message(MessageType.APP, target, source, term, log_term, index, commit, entries=entry))
        append(outbox, node, group, row, payload)

    def watched_acknowledge(outbox: PeerOutbox, node: int, group: RaftGroup, row: AckRow) -> None:
        _, _, target, source, term, index = row
        on_sent(group, Message(MessageType.APP_RESP, target, source, term, index=index))
        acknowledge(outbox, node, group, row)

    with patch.multiple(PeerOutbox, post=watched_post, append=watched_append, acknowledge=watched_acknowledge):
        yield


@dataclass(slots=True)
class VouchedState:
    """The latest term in which a replica's peers may rely on it, with its vote and last acknowledged index there.

    Heartbeat responses and pre-votes vouch for nothing that must survive a crash.
    """

    term: int = 0
    vote: int = 0
    acknowledged: int = 0

    def record(self, replica: int, message: Message) -> None:
        """Add what a message of this replica vouches for. Raises AssertionError for a second vote in a term."""
        kind = message.type
        vote = 0
        if kind is MessageType.VOTE or kind in FROM_LEADER:
            vote = replica
        elif kind is MessageType.VOTE_RESP and not message.reject:
            vote = message.to
        elif kind is not MessageType.APP_RESP or message.reject:
            return
        if message.term < self.term:  # a response that waited for the disk while the term rose
            return
        if message.term > self.term:
            self.term = message.term
            self.vote = self.acknowledged = 0
        if not vote:
            self.acknowledged = max(self.acknowledged, message.index)
        elif self.vote in (0, vote):
            self.vote = vote
        else:
            raise AssertionError(f"replica {replica} voted for {self.vote} and for {vote} in term {self.term}")

    def check_recovered(self, name: str, group: RaftGroup) -> None:
        """Raise AssertionError if a restarted replica has lost any of this state."""
        stored = group.log.hard_state
        if stored.term < self.term:
            raise AssertionError(
                f"{name} restarted in term {stored.term} of group {group.id}, after it had acted in term {self.term}"
            )
        if stored.term > self.term:
            return
        if self.vote and stored.vote != self.vote:
            raise AssertionError(
                f"{name} restarted without the vote for {self.vote} that it had acted on in term {self.term} of "
                f"group {group.id}"
            )
        if group.log.last_index() < self.acknowledged:
            raise AssertionError(
                f"{name} restarted with group {group.id} up to {group.log.last_index()}, after it had acknowledged "
                f"{self.acknowledged} in term {self.term}"
            )
