"""Sends line protocol to simulated nodes."""

import re

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

DAY_NS = 86_400 * 10**9


async def rejected_lines(sql: SqlSession, body: str, bucket: str = "plant") -> list[int]:
    try:
        await sql.service.handler.insert_lines(sql.session, bucket, body.encode(), 1)
    except CallerError as error:
        if not error.message.startswith("partial write"):
            raise
        listed = re.findall(r"lines? ([\d, ]+?)(?: and \d+ more)?:", error.message)
        return sorted(int(number) for part in listed for number in part.split(","))
    return []


def send(trial: Trial, node: int, body: str, bucket: str = "plant") -> list[int]:
    return list(trial.run(rejected_lines(SqlSession(trial, node), body, bucket)))
