"""The port requests a password only on connections that others cannot read."""

from unittest.mock import Mock

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.connection import PostgresConnection, PostgresServer
from tests.server.postgres.raw_client import startup


@pytest.mark.parametrize(
    ("host", "has_tls", "allows_plain", "response"),
    [
        ("192.0.2.1", False, False, b"E"),
        ("192.0.2.1", True, False, b"R"),
        ("192.0.2.1", False, True, b"R"),
        ("::1", False, False, b"R"),
    ],
)
async def test_remote_login_needs_tls(host: str, has_tls: bool, allows_plain: bool, response: bytes) -> None:
    settings = Mock(Settings, client_buffer_bytes=1, postgres_connections_max=1, web_plain_passwords=allows_plain)
    settings.credentials = Mock()
    server = PostgresServer(Mock(settings=settings, memory=Mock(buffers=unlimited_account())), lambda _: 1)
    channel = ClientChannel(server.buffers, lambda _: None)
    facts = {"peername": (host, 1), "sslcontext": Mock() if has_tls else None}
    transport = Mock(get_extra_info=facts.get, is_closing=lambda: False, close=channel.evict)
    transport.get_write_buffer_size.return_value = 0
    channel.connection_made(transport)
    channel.data_received(startup())
    channel.eof_received()
    await PostgresConnection(server, channel).serve()
    assert [call.args[0][:1] for call in transport.write.call_args_list] == [response]
