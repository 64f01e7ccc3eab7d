"""Writes rows with the newest stock client until a file exists, and prints a report as JSON: FILE PASSWORD HOST...

Like an application, it repeats a write that fails through the next node.
"""

import itertools
import json
import sys
import time
from pathlib import Path

from iotdb.table_session import TableSession, TableSessionConfig

SCHEMA = ("CREATE DATABASE IF NOT EXISTS plant", "CREATE TABLE IF NOT EXISTS plant.pumps (pump TAG, turns INT64)")
OUTAGE_S_MAX = 60


def main(stop_file: str, password: str, *hosts: str) -> None:
    def connect(host: str) -> TableSession:
        return TableSession(TableSessionConfig(node_urls=[f"{host}:55560"], password=password))

    session = connect(hosts[0])
    for statement in SCHEMA:
        session.execute_non_query_statement(statement)
    successors = itertools.cycle(hosts)
    written, longest_s, acknowledged_at = 0, 0.0, time.monotonic()
    while not written or not Path(stop_file).exists():
        try:
            session = session or connect(next(successors))
            session.execute_non_query_statement(
                f"INSERT INTO plant.pumps VALUES ({written}, 'p{written % 7}', {written})"
            )
        except Exception:
            if time.monotonic() - acknowledged_at > OUTAGE_S_MAX:
                raise
            session = None
        else:
            longest_s = max(longest_s, time.monotonic() - acknowledged_at)
            written, acknowledged_at = written + 1, time.monotonic()
        time.sleep(0.02)

    stored = []
    for host in hosts:
        rows = connect(host).execute_query_statement("SELECT turns FROM plant.pumps ORDER BY time").todf()
        stored.append(rows["turns"].tolist() == list(range(written)))
    print(json.dumps({"written": written, "longest_s": longest_s, "stored": stored}))


if __name__ == "__main__":
    main(*sys.argv[1:])
