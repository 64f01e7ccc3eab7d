"""`/ready` responds in time, however long its check takes."""

import asyncio
import json

import pytest

from iotdb_cluster.server.http.readiness import ReadinessProbe
from tests.support.raft_drivers import run_virtual

READY = {"ready": True}


def late(timeout_ms: int) -> dict[str, object]:
    return {"ready": False, "reason": f"the node did not respond within {timeout_ms} ms"}


@pytest.mark.parametrize(
    ("extension_ms", "checks_s", "expected"),
    [
        (0, [0, 100], [READY, late(3000)]),
        (4_000, [0, 5, 0], [READY, READY, READY, READY]),
        (4_000, [0, 100], [READY, READY, late(7000)]),
        (4_000, [5], [late(3000), READY]),
    ],
)
def test_a_slow_cluster_stays_ready_and_a_hung_node_does_not(
    extension_ms: int, checks_s: list[int], expected: list[dict[str, object]]
) -> None:
    durations_s = iter(checks_s)

    async def check() -> str:
        await asyncio.sleep(next(durations_s))
        return ""

    async def main() -> None:
        probe = ReadinessProbe(check, lambda timeout_ms: timeout_ms + extension_ms)
        loop = asyncio.get_running_loop()
        for body in expected:
            began_s = loop.time()
            response = await probe.respond(None)
            assert (response.status, json.loads(response.text)) == (200 if body["ready"] else 503, body)
            assert loop.time() - began_s < 3.1
            await asyncio.sleep(1)

    run_virtual(main, debug=False)


def test_a_node_stays_ready_if_the_cluster_becomes_slow_during_a_check() -> None:
    durations_s = iter([0, 5, 100])
    extension_ms = 0

    async def check() -> str:
        nonlocal extension_ms
        if duration_s := next(durations_s):
            await asyncio.sleep(1)
            extension_ms = 4_000
            await asyncio.sleep(duration_s - 1)
        return ""

    async def main() -> None:
        probe = ReadinessProbe(check, lambda timeout_ms: timeout_ms + extension_ms)
        for body in (READY, READY, READY, READY, late(7000)):
            assert json.loads((await probe.respond(None)).text) == body
            await asyncio.sleep(1)

    run_virtual(main, debug=False)
