"""The count of kept messages on each node against a list of the messages that the node can know."""

import sqlite3
from contextlib import closing
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.mqtt.quotas import AccountKey, KeptQuotas, Source
from tests.support.stub_nodes import StubCluster, StubNode, simulate

SENDERS = AccountKey("anna", "1"), AccountKey("anna", "2"), AccountKey("bert", "3")
LIMITS = {"mqtt_kept_account_bytes_max": 16, "mqtt_kept_bytes_max": 32}
Kept = list[tuple[Source, int]]  # messages with their sizes


class SqliteTable:
    """A stand-in for `KeptTable` that counts its queries."""

    exists = True
    time_of = int

    def __init__(self, database: sqlite3.Connection) -> None:
        self.execute = database.execute
        self.execute("CREATE TABLE kept (time, user_name, account, topic, sequence, bytes)")
        self.is_readable = True
        self.queries = 0

    async def select(self, columns: str, condition: str, clauses: str) -> list[Any]:
        if not self.is_readable:
            raise OutcomeUnknown("no quorum")
        self.queries += "topic" not in columns  # a second query of each count divides it by topic
        return self.execute(f"SELECT {columns} FROM kept WHERE {condition} {clauses}").fetchall()

    def messages(self) -> Kept:
        rows = self.execute("SELECT user_name, account, topic, sequence <> '00', bytes FROM kept")
        return [
            (Source(AccountKey(user, account), topic, bool(is_bare)), size)
            for user, account, topic, is_bare, size in rows
        ]


def sizes(messages: Kept, source: Source) -> tuple[int, int, int]:
    """Return the sizes of all messages of a source's kind, of those of its sender, and of those of its topic."""
    same_kind = [(own, size) for own, size in messages if own.only_payload == source.only_payload]
    of_sender = [(own.topic, size) for own, size in same_kind if own.sender == source.sender]
    of_topic = sum(size for topic, size in of_sender if topic == source.topic)
    return sum(size for _, size in same_kind), sum(size for _, size in of_sender), of_topic


def is_fair(messages: Kept, source: Source, share: float) -> bool:
    """Return whether a topic has at most twice the room that its account has left, and the account likewise."""
    total, account, topic = sizes(messages, source)
    account_room = min(16 * share, 2 * (32 * share - total)) - account
    return topic <= 2 * account_room


async def run_history(rng: Random, table: SqliteTable) -> None:
    cluster = StubCluster(SimpleNamespace(restoring=False), rate=0)
    quotas = [KeptQuotas(StubNode(cluster, node, **LIMITS), table) for node in (0, 1)]
    polls = [node.runner.jobs["mqtt_quotas"].run_round for node in cluster.nodes.values()]
    known: dict[int, Kept] = {}  # a node that is missing must count all messages
    recounted_ms = {}
    behind: set[int] = set()  # the nodes that have not counted since the last write
    for _ in range(600):
        node, sender = rng.randrange(2), rng.choice(SENDERS)
        action = rng.choice(["keep"] * 8 + ["poll"] * 8 + ["discard", "restore", "outage"])
        edge_ms = recounted_ms.get(node, 0) + 600_000 + rng.randrange(2) - cluster.skipped_ms
        cluster.skipped_ms += rng.choice([0, 0, 1, 30_000, 60_000, max(0, edge_ms)])
        table.queries = 0
        if action in ("discard", "restore"):
            table.execute("DELETE FROM kept WHERE account = ?", [sender.account])
            known.clear()
            cluster.state.restoring = action == "restore"
            for notify in polls if action == "restore" else [quotas[node].announce_removal]:
                await notify()
            cluster.state.restoring = False
        elif action == "outage" and node in behind and node in known:
            table.is_readable = False
            with pytest.raises(OutcomeUnknown):
                await polls[node]()
            table.is_readable = True
        if action != "discard":
            await (polls[node] if action == "poll" else quotas[node].prepare)()

        is_recount = node not in known or (action == "poll" and cluster.skipped_ms - recounted_ms[node] > 600_000)
        assert table.queries == (is_recount or (action == "poll" and node in behind))
        if table.queries:
            known[node] = table.messages()
            behind.discard(node)
        if is_recount:
            recounted_ms[node] = cluster.skipped_ms
        if action == "outage":  # what the node keeps from now on would count twice until the second count
            await quotas[node].announce_removal()
            known = {node: table.messages()}
            recounted_ms[node] = cluster.skipped_ms
            behind.discard(node)
        if action == "keep":
            size, share_max = rng.randint(1, 2), rng.choice([0.5, 0.75, 1])
            source = Source(sender, rng.choice("xy"), rng.random() < 0.2)
            has_room = is_fair([*known[node], (source, size)], source, share_max)
            assert quotas[node].admit(source, size, share_max) == has_room
            if has_room:
                time = cluster.wall_ms() - rng.choice([0, 60_000])  # a write may take this long
                sequence = "payload-00" if source.only_payload else "00"
                table.execute(
                    "INSERT INTO kept VALUES (?, ?, ?, ?, ?, ?)", [time, *sender, source.topic, sequence, size]
                )
                quotas[node].record_write(has_failed=False)
                known[node].append((source, size))
                behind = {0, 1}
        assert quotas[node].messages == len(known[node])
        total, account, _ = sizes(known[node], Source(sender, ""))
        assert (quotas[node].total_share, quotas[node].share_of(sender)) == (total / 32, account / 16)


@pytest.mark.parametrize("seed", range(2))
def test_a_node_counts_its_own_messages_at_once_and_others_after_a_poll(seed: int) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        simulate(run_history(Random(seed), SqliteTable(database)))
