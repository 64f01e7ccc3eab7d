"""Three real nodes, from the start to a crash and back: the test of a whole cluster that `make test` always runs."""

from collections.abc import Callable

from tests.released.fleet_load import FleetLoad
from tests.released.table_load import TableLoad
from tests.support.commands import run_nodetool
from tests.support.processes import Processes


def test_three_nodes_serve_both_data_models_and_survive_the_loss_of_one(new_cluster: Callable[..., Processes]) -> None:
    fleet = FleetLoad("root.fleet", devices=4, devices_max=6)
    table = TableLoad()
    with new_cluster(nodes=3) as cluster:

        def write_and_read(writer: int, reader: int) -> None:
            fleet.write(cluster.member(writer).client_port)
            table.write(cluster.member(writer).web_port)
            fleet.check(cluster.member(reader).client_port)
            table.check(cluster.member(reader).web_port)

        write_and_read(writer=1, reader=2)
        cluster.kill(1)
        write_and_read(writer=2, reader=3)
        cluster.launch(1)
        cluster.wait_for(1)
        write_and_read(writer=3, reader=1)
        digest = run_nodetool(cluster, "digest")
        assert digest.returncode == 0, digest.stdout
        assert not cluster.complaints()
