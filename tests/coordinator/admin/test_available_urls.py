"""SHOW AVAILABLE URLS, from which Java clients learn where to fail over."""

from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


def test_any_user_sees_the_client_addresses_of_running_nodes() -> None:
    with Trial(1, nodes=3, replication=3) as trial:
        SqlSession(trial)("CREATE USER anna 'secret'")
        addresses = [trial.settings(number).address for number in (1, 2, 3)]
        urls = [(address.host, address.client_port) for address in addresses]
        assert SqlSession(trial, user="anna", tables=False)("SHOW AVAILABLE URLS") == urls
        trial.crash(3)
        assert SqlSession(trial, user="anna")("show available urls;") == urls[:2]
