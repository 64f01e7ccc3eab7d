"""Parsing of the Authorization header of the REST API."""

from __future__ import annotations

import pytest

from iotdb_cluster.server.http.rest.bodies import HttpError
from iotdb_cluster.server.http.rest.logins import _parse_basic


@pytest.mark.parametrize("credentials", ["é", "\udce9", "!", "/zo=", "cm9vdA=="])
def test_malformed_credentials_are_a_client_error(credentials: str) -> None:
    with pytest.raises(HttpError, match="Illegal format"):
        _parse_basic(f"Basic {credentials}")
