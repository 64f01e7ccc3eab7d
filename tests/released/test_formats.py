"""Fragment messages, meta logs and backup repositories, against the bytes that release 0.9.0 produced."""

from ast import literal_eval
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import zstandard

from iotdb_cluster.backup.repository.layout import SNAPSHOTS, SPARES, Repository
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.cluster.serving.fragments import FragmentServing
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.query import codec
from iotdb_cluster.tables.scans.fragments import Fragment, FragmentResponse, deserialize_table
from tests.released import pinned_formats
from tests.released.pinned_formats import CLUSTER_QUERIES, POSTGRES_QUERIES, TABLE_QUERIES
from tests.released.test_samples import extract
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_sessions import SqlSession

RELEASE = Path(__file__).parent / "790dd7ff"
PINNED = {
    name: literal_eval(value)
    for name, value in (line.split("\t") for line in (RELEASE / "formats.txt").read_text().splitlines())
}

# Their SQL has changed, and they now fail for the pinned rows. Each release still runs the fragments of the other.
CHANGED = {"counter": "has a reading below 0"}


@pytest.mark.parametrize("name", [name for name in TABLE_QUERIES | POSTGRES_QUERIES if name not in CHANGED])
def test_fragments_have_the_released_sql_and_the_released_sql_gives_the_same_rows(name: str) -> None:
    released = PINNED[f"fragment/{name}"]
    with pinned_formats.intercept_fragments(msgspec.msgpack.decode(released, type=Fragment)) as sent:
        assert pinned_formats.query_in_memory(name) == PINNED[f"rows/{name}"]
    assert msgspec.msgpack.decode(sent[0]) == msgspec.msgpack.decode(released)


def test_fragments_can_name_exactly_the_released_operations() -> None:
    assert pinned_formats.operation_names() == PINNED["operations"]


@pytest.fixture(scope="module")
def sql() -> Iterator[SqlSession]:
    with (
        patch("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL),
        pinned_formats.filled_cluster() as session,
    ):
        yield session


def request_fields(data: bytes) -> tuple[Any, ...]:
    """Decode a request, including its Arrow table, whose bytes may depend on the release of Arrow."""
    scan = codec.decode_request(data)
    fields = msgspec.msgpack.decode(scan.fragment)
    fields["devices"] = deserialize_table(fields["devices"])
    return codec.encode_request(msgspec.structs.replace(scan, fragment=b"")), fields


def response_fields(request: Any, data: bytes) -> dict[str, Any]:
    encoded = codec.decode_response(request, data)
    rows = deserialize_table(msgspec.msgpack.decode(encoded, type=FragmentResponse).rows)
    return msgspec.msgpack.decode(encoded) | {"rows": (rows.schema, sorted(map(repr, rows.to_pylist())))}


@pytest.mark.parametrize("name", CHANGED)
def test_a_changed_fragment_has_the_released_fields_and_the_released_one_still_runs(sql: SqlSession, name: str) -> None:
    released_request, released_response = PINNED[f"exchange/{name}"]
    request = codec.decode_request(released_request)
    execute, exchanges = FragmentServing.execute, []

    async def intercept(serving: FragmentServing, shards: Any, sent: Any, account: Any) -> bytes:
        exchanges.append((codec.encode_request(sent), await execute(serving, shards, request, account)))
        return await execute(serving, shards, sent, account)

    with patch.object(FragmentServing, "execute", intercept), pytest.raises(CallerError, match=CHANGED[name]):
        sql(CLUSTER_QUERIES[name])
    ((sent, response),) = exchanges
    assert request_fields(sent)[1].keys() == request_fields(released_request)[1].keys()
    assert response_fields(request, response) == response_fields(request, released_response)


@pytest.mark.parametrize("name", [name for name in CLUSTER_QUERIES if name not in CHANGED])
def test_fragment_requests_and_responses_are_interchangeable_with_the_released_ones(sql: SqlSession, name: str) -> None:
    released_request, released_response = PINNED[f"exchange/{name}"]
    request = codec.decode_request(released_request)
    execute, exchanges = FragmentServing.execute, []

    async def intercept(serving: FragmentServing, shards: Any, sent: Any, account: Any) -> bytes:
        exchanges.append((codec.encode_request(sent), await execute(serving, shards, request, account)))
        return released_response

    with patch.object(FragmentServing, "execute", intercept):
        assert repr(sql(CLUSTER_QUERIES[name])) == PINNED[f"rows/{name}"]
    ((sent, response),) = exchanges
    assert request_fields(sent) == request_fields(released_request)
    assert response_fields(request, response) == response_fields(request, released_response)


@pytest.mark.slow
@pytest.mark.parametrize("release", [name.removeprefix("meta/") for name in PINNED if name.startswith("meta/")])
def test_a_released_meta_log_replays_to_the_same_state(release: str, tmp_path: Path) -> None:
    archive = RELEASE.with_name(release) / "data.tar.xz"
    assert pinned_formats.replayed_meta_digest(archive, tmp_path) == PINNED[f"meta/{release}"]


@pytest.fixture(
    scope="module", params=sorted(RELEASE.parent.glob("*/repository.tar.xz")), ids=lambda path: path.parent.name
)
def released_files(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    root = tmp_path_factory.mktemp("released")
    extract(request.param, root)
    paths = filter(Path.is_file, (root / "repository").rglob("*"))
    return {f"/{path.relative_to(root)}": path.read_bytes() for path in paths}


def test_a_repository_is_written_with_the_released_names_and_bytes(released_files: dict[str, bytes]) -> None:
    with target_with(released_files) as trial:
        world = trial.nodes[1].context.world
        released = Repository(world, "/repository", RetryPolicy())
        copy = Repository(world, "/copy", RetryPolicy(), create=True)
        (snapshot,), _ = released.snapshots()
        indexes = dict(released.walk_index(snapshot.indexes))
        files = [snapshot.meta, *indexes, *(file for index in indexes.values() for file in index.data_files())]
        for name in (name for file in files for name in file.parts):
            copy.put_object(released.get_object(name), released.generation(), ())
        copy.put_snapshot(SNAPSHOTS, snapshot)
        if any(f"/{SPARES}/" in path for path in released_files):  # release 0.4.0 wrote none
            copy.renew_spares(snapshot)
        if is_divided := any(index.catalogs for index in indexes.values()):
            copy.allow_divided_indexes()
            for name in (name for file in indexes for name in file.parts):
                copy.renew_spare(name)
        written = {path.replace("/copy", "/repository"): data for path, data in files_below(trial.disk(1), "/copy")}
        assert written == released_files
        for file, index in indexes.items():
            stored = zstandard.decompress(b"".join(map(released.get_object, file.parts)))
            assert msgspec.msgpack.encode(index if is_divided else index.content()) == stored


def test_a_released_repository_can_be_extended_pruned_and_verified(released_files: dict[str, bytes]) -> None:
    with target_with(released_files) as trial:
        trial.execute("INSERT INTO root.new.d(timestamp, v) VALUES (1, 1.5)")
        for name, options in (("backup", {}), ("prune", {"keep_last": 1})):
            assert not run_job(trial, name, repository="/repository", **options)["failure"]
        result = run_job(trial, "verify", repository="/repository")["result"]
        assert (result["ok"], result["snapshots"]) == (True, 2)  # the options of a prune apply to each cluster
