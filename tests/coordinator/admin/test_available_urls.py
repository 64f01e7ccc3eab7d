"""SHOW AVAILABLE URLS, from which Java clients learn where to fail over."""

from iotdb_cluster.rpc.handler import ClientRoute
from tests.simulator.nodes import CLIENT_PORT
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


def test_client_libraries_are_not_told_internal_names() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        for tables in (False, True):
            library = SqlSession(trial, tables=tables)
            library.session.route = ClientRoute(("client", 1), ("node1", CLIENT_PORT))
            assert library("SHOW AVAILABLE URLS") == []
            assert [row[1:3] for row in library("SHOW DATANODES")] == [("Running", "0.0.0.0")]
            assert library("SHOW CLUSTER DETAILS")[-1][6] == "node1"


def test_every_listing_applies_client_addresses() -> None:
    public = ("db.example.com", 16_667)
    with Trial(1, nodes=1, replication=1, client_addresses={f"node1:{CLIENT_PORT}": public}) as trial:
        library = SqlSession(trial)
        library.session.route = ClientRoute(("client", 1), ("node1", CLIENT_PORT))
        assert library("SHOW AVAILABLE URLS") == [public]
        assert library("SHOW DATANODES")[0][2:4] == public
        assert library("SHOW REGIONS")[0][7:10] == (*public, "node1")
        assert library("SHOW CLUSTER DETAILS")[-1][6:8] == ("db.example.com", "16667")
        assert library("SELECT rpc_address, rpc_port FROM information_schema.data_nodes") == [public]
