"""Parsing of the Authorization header of the REST API."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from iotdb_cluster.rpc.client_records import ClientRecords
from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.logins import login


@pytest.mark.parametrize("credentials", ["é", "\udce9", "!", "/w==", "cm9vdA=="])
async def test_malformed_credentials_are_a_client_error(credentials: str) -> None:
    records = ClientRecords(lambda: 0)
    with pytest.raises(HttpError, match="Illegal format"):
        await login(SimpleNamespace(client_records=records), f"Basic {credentials}", "127.0.0.1:1", "Z")
    assert [(refusal.interface, refusal.user) for refusal in records.refusals()] == [("HTTP", "")]
