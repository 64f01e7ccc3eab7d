"""The recorded requests of each version of the link protocol, replayed against a center of this release.

`python -m tests.released.test_link_messages` records the present version. Never replace a released recording.
"""

from pathlib import Path

import msgspec
import pytest

from iotdb_cluster.links import messages
from iotdb_cluster.runtime.channels import Endpoint
from tests.support.linked_clusters import PASSWORD, LinkedClusters
from tests.support.simulated_wan import SentRequest

RECORDINGS = Path(__file__).parent / "link-messages"
REQUEST_KINDS = {1: 6, 2: 7}  # by version
FIELDS = "b BOOLEAN, i INT32, l INT64, f FLOAT, d DOUBLE, t TEXT, s STRING, x BLOB, day DATE, at TIMESTAMP"
COLUMNS = "time, unit, model, b, i, l, f, d, t, s, CAST(x AS STRING), day, at"


def replay(requests: list[bytes]) -> tuple[list[bytes], list[list[object]]]:
    """Send requests to a new center, and return its responses and its rows."""
    with LinkedClusters() as pair:
        endpoint = Endpoint("https://center.test", "north_gw", PASSWORD)
        node = pair.center.members[0]
        responses = []
        for body in requests:
            request = SentRequest(endpoint, node, body)
            if messages.version_of(body) == 1 and isinstance(messages.decode_request(body), messages.Announce):
                # Such an edge cannot say what it has deleted, and asks again until the administrator decides.
                assert not messages.decode_response(pair.run(pair.wan.deliver(request))).is_allowed
                pair.center("ALTER SITE north ACCEPT DELETES")
            responses.append(pair.run(pair.wan.deliver(request)))
        return responses, list(map(list, pair.center(f"SELECT {COLUMNS} FROM samples ORDER BY 1, 2")))


def without_time(body: bytes) -> messages.Response:
    """Decode a response, and keep only whether it states the center's time."""
    response = messages.decode_response(body)
    return msgspec.structs.replace(response, now_ms=1) if getattr(response, "now_ms", None) else response


def values(times: range) -> str:
    return ", ".join(
        f"({time}, 'u{time % 7}', 'm{time % 7}', {time % 2 == 0}, {time}, {time**5}, {time / 4}, {time / 10}, "
        f"'é{time}', {'NULL' if time % 50 else repr('rare')}, X'41{time % 10 + 30}', "
        f"'2026-01-{time % 28 + 1:02}', {time})"
        for time in times
    )


def record() -> None:
    with LinkedClusters() as pair:
        pair.edge(f"CREATE TABLE samples (unit TAG, model ATTRIBUTE, {FIELDS})")
        pair.edge(f"INSERT INTO samples VALUES {values(range(600))}")
        pair.edge("CREATE TABLE other (unit TAG, v INT32)")  # the requests of two tables are bundled
        pair.edge("INSERT INTO other VALUES (1, 'u1', 1)")
        pair.link()
        for statement in (
            f"INSERT INTO samples VALUES {values(range(600, 610))}",
            f"INSERT INTO samples VALUES {values(range(610, 700))}",
            "DELETE FROM samples WHERE time < 590",
            "UPDATE samples SET d = NULL WHERE time = 595",
            "VERIFY LINK center",
        ):
            pair.flush()
            pair.edge(statement)
        requests = [request.body for request in pair.wan.requests]
        rows = pair.edge(f"SELECT {COLUMNS} FROM samples ORDER BY 1, 2")
    RECORDINGS.mkdir(exist_ok=True)
    recording = msgspec.msgpack.encode([requests, replay(requests)[0], rows])
    (RECORDINGS / f"{messages.VERSION}.msgpack").write_bytes(recording)


@pytest.mark.parametrize("version", range(1, messages.VERSION + 1))
def test_a_center_answers_a_recorded_edge_as_before_and_stores_its_rows(version: int) -> None:
    requests, recorded_responses, edge_rows = msgspec.msgpack.decode((RECORDINGS / f"{version}.msgpack").read_bytes())
    assert len({type(messages.decode_request(body)) for body in requests}) == REQUEST_KINDS[version]
    responses, rows = replay(requests)
    assert len(rows) == 110
    assert rows == edge_rows
    assert list(map(without_time, responses)) == list(map(without_time, recorded_responses))


if __name__ == "__main__":
    record()
