"""Checks a failure of the messenger. Each secret in the URLs of these tests contains SECRET."""

import traceback
from collections.abc import Awaitable

import pytest

from iotdb_cluster.runtime.messengers import DeliveryError


async def failure_of(call: Awaitable[object]) -> str:
    """Return the text of a call's DeliveryError, after checking that even its traceback has no secret."""
    with pytest.raises(DeliveryError) as raised:
        await call
    assert "secret" not in "".join(traceback.format_exception(raised.value.with_traceback(None))).lower()
    return str(raised.value)
