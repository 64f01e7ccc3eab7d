"""CPU that the Raft core costs: entries through three replicas in memory, without network, disk or event loop.

    python bench/raft_core.py [--entries 20000] [--batch 64]

The claim: an entry that is proposed alone costs well under 0.1 ms of CPU a replica, one of a batch a small part of it.
The last line is a JSON object.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.append(str(Path(__file__).parents[1] / "tests" / "raft"))

from memory_log import MemoryLog

from iotdb_cluster.raft import LOCAL_APPEND, LOCAL_APPLY, Config, ConfState, HardState, Message, RawNode

REPLICAS = (1, 2, 3)
KEPT = 100  # entries that stay in the logs


class Group:
    """Messages arrive at once, writes are durable at once."""

    def __init__(self) -> None:
        self.logs = {number: MemoryLog(ConfState(REPLICAS)) for number in REPLICAS}
        self.nodes = {
            number: RawNode(
                Config(number, log, Random(number), async_storage_writes=True, disable_proposal_forwarding=True)
            )
            for number, log in self.logs.items()
        }
        self.mail: list[Message] = []
        self.nodes[1].campaign()
        self.settle()

    def settle(self) -> None:
        while any(node.has_ready() for node in self.nodes.values()):
            for number in REPLICAS:
                self._drain(number)
            mail, self.mail = self.mail, []
            for message in mail:
                self.nodes[message.to].step(message)

    def _drain(self, number: int) -> None:
        node, log = self.nodes[number], self.logs[number]
        while node.has_ready():
            for message in node.ready().messages:
                if message.to == LOCAL_APPEND and message.term:
                    log.hard_state = HardState(message.term, message.vote, message.commit)
                if message.to == LOCAL_APPEND:
                    log.append(message.entries)
                if message.to not in (LOCAL_APPEND, LOCAL_APPLY):
                    self.mail.append(message)
                for response in message.responses:
                    if response.to == number:
                        node.step(response)
                    else:
                        self.mail.append(response)

    def run(self, entries: int, batch: int) -> float:
        """Microseconds of CPU an entry and replica."""
        payloads = [bytes(1_000)] * batch
        began = time.process_time()
        for number in range(0, entries, batch):
            self.nodes[1].propose(payloads)
            self.settle()
            if number % (10 * KEPT) == 0:
                for log in self.logs.values():
                    if log.last_index() - KEPT > log.first_index():
                        log.compact(log.last_index() - KEPT)
        spent = time.process_time() - began
        applied = {node.applied for node in self.nodes.values()}
        if applied != {self.nodes[1].last_index}:
            raise SystemExit(f"not everything is applied: {applied}")
        return spent / entries / len(REPLICAS) * 1e6


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--entries", type=int, default=20_000)
    parser.add_argument("--batch", type=int, default=64)
    options = parser.parse_args()
    print(f"{options.entries:,} entries of 1 kB through three replicas in memory, alone and {options.batch} at once")
    alone = Group().run(options.entries, 1)
    batched = Group().run(options.entries, options.batch)
    idle = Group().nodes[2]
    ticks = 200_000
    began = time.process_time()
    for _ in range(ticks):
        idle.tick()
        idle.leader_is_alive()
    tick_us = (time.process_time() - began) / ticks * 1e6
    figures = {"alone_us": round(alone, 1), "batched_us": round(batched, 2), "idle_tick_us": round(tick_us, 2)}
    print(
        json.dumps(
            {"target": "raft-core", "ok": alone < 100 and batched < alone, "entries": options.entries, **figures}
        )
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
