"""Simulates restores together with deletes, expiry, slot moves, power cuts and rolled-back files.

python -m tests.backup.restore_faults --seeds 200 [--first 0]
"""

from __future__ import annotations

import argparse
import logging
import random
from typing import Any

from iotdb_cluster.simulation.file_loss import put_back, take_image
from iotdb_cluster.simulation.nodes import node_name, small_groups
from tests.backup.scenario import WEEK_MS, Fleet
from tests.support.simulated_backups import wait_for_job

WEEKS = 4
ATTEMPTS_MAX = 4


class RestoreRun(Fleet):
    """One seed: a table is changed, backed up, dropped and restored under faults, twice in a row."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(f"restore:{seed}")
        nodes, self.replication = rng.choice(((1, 1), (2, 1), (2, 2), (3, 3), (3, 3), (3, 3)))
        settings: dict[str, Any] = {
            "partition_shards": rng.choice((1, 2, 3)),
            "shard_min_devices": rng.choice((1, 2, 5)),
            "shared_shards_min": rng.choice((0, 0, 3)),
        }
        settings |= rng.choice(({}, {"cleanup_interval_ms": 200}, {"log_entries_max": 20}))
        super().__init__(nodes, self.replication, seed, **settings)
        self.first_week = 0  # earlier ones have expired
        self.events: list[str] = []
        self.rolled_back = rng.choice(self.numbers)  # only one node, so that a majority always leaves a copy
        self.image = take_image(self.disk(self.rolled_back))

    def play(self) -> None:
        for week in range(WEEKS):
            self.write([week], 24)
            self.sql("FLUSH")
        self.change_rows()
        for _ in range(2):
            self.job("backup")
            self.sql("DROP TABLE m")
            self.restore()
            self.change_rows()
            self.cause_fault()
            self.start_stopped()
            self.check()

    def change_rows(self) -> None:
        for _ in range(4):
            week = self.random.randrange(self.first_week, WEEKS)
            kind = self.random.choice(("write", "write", "flush", "site", "range", "expire"))
            self.events.append(kind)
            if kind == "write":
                self.write(range(week, WEEKS), self.random.randint(1, 30))
            elif kind == "site":
                self.delete(self.random.randrange(self.sites))
            elif kind == "range":
                self.delete(self.random.randrange(self.sites), week * WEEK_MS + 5, week * WEEK_MS + 20)
            elif kind == "expire" and self.first_week < WEEKS - 2:
                self.first_week += 1
                self.expire_before(self.first_week * WEEK_MS - WEEK_MS // 2)
            else:
                self.sql("FLUSH")

    def restore(self) -> None:
        """Restore the table under faults, and repeat the command as an operator would."""
        disk = self.disk(1)
        for attempt in range(ATTEMPTS_MAX):
            if attempt == 0 and self.random.random() < 0.3:
                self.join()
                self.until(lambda: bool(self.state().moves) or self.is_settled())
            self.start("restore", database="plant", table="m")
            for _ in range(max(0, 3 - 2 * attempt)):
                calls = disk.calls + self.random.randrange(120)
                end_ms = self.simulation.now_ms + 1_000
                self.until(lambda calls=calls, end_ms=end_ms: disk.calls >= calls or self.simulation.now_ms > end_ms)
                self.cause_fault()
            if "ended" in self.send_command(1, "job"):  # a restarted node has forgotten the job
                job = wait_for_job(self)
                self.events.append(job["failure"] or f"installed {job['result']['installed_points']}")
                assert "differs" not in job["failure"], job
                assert "internal" not in job["failure"], job
                assert all("small" in item["reason"] for item in (job["result"] or {}).get("inserted", ())), job
            self.start_stopped()
            self.until(self.is_settled, 300_000)
            if self.sql("SHOW TABLES"):
                return
        raise AssertionError("the restore does not end")

    def cause_fault(self) -> None:
        victim = self.random.choice([number for number in self.numbers if self.is_up(number)])
        kinds = ["crash", "crash", "power cut", "join", "copy disk"]
        kind = self.random.choice(
            kinds + ["stop", "stop", "roll back", "roll back", "isolate"] * (self.replication == 3)
        )
        self.events.append(f"{kind} {victim}")
        if kind == "join":
            self.join()
        elif kind == "copy disk":
            self.image = take_image(self.disk(self.rolled_back))
        elif kind == "stop":
            if victim != 1 and all(map(self.is_up, self.numbers)):
                self.crash(victim)
        elif kind == "isolate":
            others = [node_name(number) for number in self.numbers if number != victim]
            self.simulation.network.partition([node_name(victim)], others)
            self.simulation.run_until(self.random.uniform(100, 6_000))
            self.simulation.network.heal()
        else:
            victims = {"crash": [victim], "power cut": self.numbers, "roll back": [self.rolled_back]}[kind]
            for number in filter(self.is_up, victims):
                self.crash(number, power_cut=kind != "crash" or self.random.random() < 0.7)
            if kind == "roll back":
                self.roll_back()
            self.start_stopped()

    def join(self) -> None:
        if len(self.numbers) == len(self.initial_members):
            self.numbers.append(len(self.numbers) + 1)
            self.add(self.numbers[-1])

    def roll_back(self) -> None:
        """Put back a stopped node's older shards and staged files. With an older log, it would refuse to start."""
        disk = self.disk(self.rolled_back)
        for path in (f"/data/data/{name}" for name in disk.list("/data/data") if name.startswith("group-")):
            if path.endswith(".restores"):
                put_back(disk, self.image, path)
            elif disk.exists(f"{path}/units"):
                put_back(disk, self.image, f"{path}/units")


def run_seed(seed: int) -> list[str]:
    """Run one seed and return its events. Raises if a row is lost or invented."""
    with small_groups(), RestoreRun(seed) as run:
        try:
            run.play()
        except Exception as error:
            error.add_note(f"seed {seed}: {run.changes}: {run.events}")
            raise
        return run.events


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    options = parser.parse_args()
    logging.disable(logging.ERROR)
    for seed in range(options.first, options.first + options.seeds):
        print(f"seed {seed} passed: {', '.join(run_seed(seed))}", flush=True)


if __name__ == "__main__":
    main()
