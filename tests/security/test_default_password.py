"""The default password works only on the node's own machine. `test_closed_machines` tries it from a real network."""

import base64
import http.client
from collections.abc import Callable
from contextlib import closing

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.client_records import ClientRecords
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT
from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.simulated_cluster import Trial

REFUSAL = "The default password works only on the node's own machine"


@pytest.mark.parametrize("administrator", ["root", "chief-1"])
def test_another_machine_logs_in_with_any_password_but_the_default(administrator: str) -> None:
    with Trial(3, nodes=1, replication=1, admin_name=administrator) as trial:
        trial.simulation.network.other_machines.add("10.0.0.9")
        logins = trial.nodes[1].coordinator.logins

        def outcome(user: str, password: str, host: str) -> str:
            try:
                trial.run(logins.check(user, password, f"{host}:4711"))
            except CallerError as error:
                assert error.code is Status.WRONG_LOGIN_PASSWORD  # noqa: PT017
                return error.message
            return "accepted"

        assert outcome(administrator, "root", "node1") == "accepted"
        refusal = outcome(administrator, "root", "10.0.0.9")
        assert refusal.startswith(REFUSAL), "although the password is cached as verified"
        assert outcome(administrator, "toor", "10.0.0.9") == "Authentication failed."
        records = ClientRecords(lambda: 0)
        records.add_refusal("PostgreSQL", "10.0.0.9:4711", "password", f"login failed: {refusal}", administrator)
        assert [each.message for each in records.refusals()] == [REFUSAL], "`doctor` must not blame a wrong password"

        client = SimulatedClient(trial.world, "node1", CLIENT_PORT, user=administrator)
        trial.run(client.execute("CREATE USER pump7 'root'"))
        assert outcome("pump7", "root", "10.0.0.9") == "accepted", "this password was chosen"
        assert "ALTER USER " + ("root" if administrator == "root" else "`chief-1`") + " SET PASSWORD" in refusal


@pytest.mark.slow
def test_a_request_through_a_local_proxy_is_not_local(new_cluster: Callable[..., Processes]) -> None:
    with (
        new_cluster(nodes=1) as cluster,
        closing(http.client.HTTPConnection("127.0.0.1", cluster.member(1).web_port)) as connection,
    ):

        def write(password: str, **headers: str) -> tuple[int, str]:
            """Write on the same connection each time, as a proxy does for different clients."""
            headers["Authorization"] = "Basic " + base64.b64encode(f"root:{password}".encode()).decode()
            connection.request("POST", "/write?db=site", "meters,meter=m1 kw=1.5", headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

        for name, value in (("X-Forwarded-For", "127.0.0.1"), ("forwarded", "for=10.1.2.3"), ("X-Real-IP", "::1")):
            assert write("root") == (204, "")
            status, body = write("root", **{name: value})
            assert (status, f"{REFUSAL}, without a proxy" in body) == (401, True)

        assert (
            run_iotdb("sql", "-p", cluster.ports[0], "-e", "ALTER USER root SET PASSWORD 'tide-8812'").returncode == 0
        )
        assert write("tide-8812", Via="1.1 gateway") == (204, "")
        assert REFUSAL not in write("root", Via="1.1 gateway")[1], "it is simply wrong now"
