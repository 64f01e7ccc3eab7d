"""The parts of the supervisor that need no node: layout, inventory, restarts, shared ports and metrics."""

import asyncio
import random
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from iotdb_cluster.cluster.config import BadConfiguration, Settings
from iotdb_cluster.cluster.config.property_files import load
from iotdb_cluster.cluster.config.settings import AUTO_PROCESSES
from iotdb_cluster.cluster.log import set_identifier
from iotdb_cluster.cluster.log.identity import open_identity
from iotdb_cluster.common.limits import GIB, MIB, PROCESSES_MAX
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.server.arguments import parse_arguments, read_settings
from iotdb_cluster.server.http.machine_routes import DOWN_PAGE, merge_pages
from iotdb_cluster.server.memory import usable_cores
from iotdb_cluster.server.processes import layout, shared_port
from iotdb_cluster.server.processes.admission import direct_start, sponsored_join
from iotdb_cluster.server.processes.inventory import ProcessInventory, StrandedData
from iotdb_cluster.server.processes.protocol import Serving
from iotdb_cluster.server.processes.shared_port import SharedPort, preference
from iotdb_cluster.server.processes.supervisor import Exit, next_delay_s, should_restart
from tests.support import processes
from tests.support.doctor import findings

THREE_MACHINES = {"cluster_rpc_ip": "db1", "seed_nodes": "db1:9003,db2:9003,db3:9003"}


def configured(home: object = "/home", **keys: str) -> Settings:
    return load([], keys, str(home)).settings


def make_member(machine: Settings, number: int) -> Settings:
    settings, files = layout.process_settings(machine, number, number), RealFileSystem()
    identity = open_identity(files, settings.wal_path, settings.data_paths, random.Random(number))
    set_identifier(files, settings.wal_path, identity, number)
    Path(settings.system_path).mkdir(exist_ok=True)
    return settings


@pytest.mark.parametrize(
    ("text", "count"), [("4", 4), ("auto", AUTO_PROCESSES), ("0", None), ("65", None), ("x", None)]
)
def test_processes_option_overrides_config_key(tmp_path: Path, text: str, count: int | None) -> None:
    (tmp_path / "iotdb-cluster.properties").write_text("processes=2\n")
    assert read_settings(parse_arguments(["-c", str(tmp_path)])).settings.processes == 2
    arguments = parse_arguments(["-c", str(tmp_path), "--processes", text])
    if count is None:
        with pytest.raises(BadConfiguration, match="auto or a number from 1 to 64"):
            read_settings(arguments)
    else:
        assert read_settings(arguments).settings.processes == count


def test_auto_process_count_is_limited_by_cores_and_memory(tmp_path: Path) -> None:
    machines = [(8, 64 * GIB), (8, 3 * GIB + 1), (8, 512 * MIB), (192, 1024 * GIB)]
    assert [layout.auto_count(*machine) for machine in machines] == [8, 3, 1, 32]
    quota = tmp_path / "sys/fs/cgroup/cpu.max"
    quota.parent.mkdir(parents=True)
    unlimited = usable_cores(tmp_path)
    for text, cores in (("max 100000", unlimited), ("150000 100000", 1), ("5000 100000", 1)):
        quota.write_text(text)
        assert usable_cores(tmp_path) == cores


def test_processes_get_distinct_ports_and_directories() -> None:
    machine = configured(wal_dir="/ssd/wal", enable_mqtt_service="true")
    all_settings = [layout.process_settings(machine, number, PROCESSES_MAX) for number in range(1, PROCESSES_MAX + 1)]
    paths = [(item.wal_path, item.system_path, *item.data_paths) for item in all_settings]
    assert all_settings[0].address == machine.address
    assert paths[0] == ("/ssd/wal", "/home/data/system", "/home/data/data")
    assert paths[1] == ("/ssd/wal/process2", "/home/data/process2/system", "/home/data/process2/data")
    assert all_settings[2].address == ("127.0.0.1", 9007, 40014, 55560)
    assert len({path for directories in paths for path in directories}) == 3 * PROCESSES_MAX
    assert len({port for item in all_settings for *_, port in layout.own_ports(item)}) == 6 * PROCESSES_MAX
    layout.check_port_ranges(machine, PROCESSES_MAX)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"internal_data_port": "9007"}, "from internal_data_port and from internal_meta_port overlap at 9007"),
        ({"cluster_rpc_port": "18083"}, "from cluster_rpc_port and from web_port overlap at 18083"),
        ({"internal_data_port": "65532"}, "from internal_data_port exceed 65535"),
    ],
)
def test_overlapping_or_out_of_range_process_ports_are_rejected(keys: dict[str, str], message: str) -> None:
    layout.check_port_ranges(configured(**keys), 2)
    with pytest.raises(BadConfiguration, match=message):
        layout.check_port_ranges(configured(**keys), 3)


@pytest.mark.parametrize(("total", "shares"), [(8_000, (2_000, 2_000)), (400, (100, 384)), (40, (40, 40))])
def test_memory_is_divided_among_processes_with_a_minimum(total: int, shares: tuple[int, int]) -> None:
    machine = configured(memtable_memory_mb=str(total), node_query_memory_mb=str(total))
    settings = layout.process_settings(machine, 2, 4)
    assert (settings.memtable_bytes_max // MIB, settings.node_query_memory_bytes // MIB) == shares


@pytest.mark.parametrize(
    ("keys", "joins", "initial_members", "local"),
    [
        ({}, False, [1, 2, 3, 4], 4),
        ({"cluster_rpc_ip": "db1", "seed_nodes": "db1:9003"}, False, [1, 2, 3, 4], 4),
        (THREE_MACHINES, False, [1], 0),
        ({**THREE_MACHINES, "seed_nodes": "db1:9003,db1:9005,db2:9003"}, False, [1, 2], 0),
        (THREE_MACHINES, True, [], 0),
    ],
)
def test_initial_member_processes_follow_seed_list(
    tmp_path: Path, keys: dict[str, str], joins: bool, initial_members: list[int], local: int
) -> None:
    ProcessInventory(configured(tmp_path)).choose_initial_members(6)  # an earlier attempt that formed no cluster
    inventory = ProcessInventory(replace(configured(tmp_path, **keys), joins=joins))
    inventory.choose_initial_members(4)
    assert [number for number in range(1, 7) if not inventory.needs_admission(number)] == initial_members
    assert inventory.local_initial_members() == local


def test_process_count_that_would_omit_a_member_is_rejected(tmp_path: Path) -> None:
    machine = configured(tmp_path)
    inventory = ProcessInventory(machine)
    inventory.choose_initial_members(3)
    inventory.check_count(1)
    make_member(machine, 1)
    inventory.choose_initial_members(5)
    assert (inventory.local_initial_members(), inventory.needs_admission(4)) == (3, True)
    with pytest.raises(StrandedData, match="Start with --processes 3"):  # an initial member that has not started yet
        inventory.check_count(2)
    fifth = make_member(machine, 5)
    with pytest.raises(StrandedData, match=r"process5/data.*iotdb remove 127.0.0.1 9011"):
        inventory.check_count(4)
    Path(fifth.system_path, "removed").touch()
    inventory.check_count(3)


def test_new_process_joins_through_local_process() -> None:
    machine = configured(**THREE_MACHINES)
    serving = {1: Serving(2, {"db1:9003": 9, "db1:9005": 4, "db2:9003": 2})}
    joining = sponsored_join(machine, 2, 3, serving, first=True).settings(machine)
    assert (joining.joins, joining.replaces, joining.replication, joining.seeds) == (True, 0, 2, (machine.address,))

    def replaced(named: int) -> list[int]:
        replacing = replace(machine, replaces=named)
        return [sponsored_join(replacing, number, 4, serving, first=number == 3).replaces for number in (2, 3, 4)]

    assert replaced(1) == replaced(4) == [4, 0, 0]
    assert replaced(2) == [4, 2, 0]
    lossy = replace(machine, accept_loss=True)
    assert [direct_start(lossy, 1, 3, 0, restart=restart).accept_loss for restart in (False, True)] == [True, False]


def test_supervisor_restarts_transient_failures_with_exponential_backoff() -> None:
    restarted = [Exit(-9, 1), Exit(0, 1), Exit(2, 1), Exit(4, 1, served=True), Exit(3, 300, timed_out_joining=True)]
    final = [Exit(1, 1), Exit(3, 1), Exit(3, 1, served=True), Exit(4, 1), Exit(2, 300, first_start=True)]
    assert all(map(should_restart, restarted))
    assert not any(map(should_restart, final))
    delays = [0.0]
    for _ in range(11):
        delays.append(next_delay_s(delays[-1], Exit(-9, 1)))
    assert delays[1:] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30, 30]
    assert next_delay_s(30, Exit(-9, 61)) == 0.1


class Receivers:
    """A shared port with three fake receiving processes. Each client sends its index."""

    def __init__(self, port: int, *, sticky: bool = False) -> None:
        self.address = ("127.0.0.1", port)
        self.shared = SharedPort(self.address, 3, {1, 2, 3}, sticky=sticky)
        self.clients: list[socket.socket] = []
        for number in (1, 2, 3):
            self.shared.add(number)

    def connect(self, count: int) -> None:
        for _ in range(count):
            self.clients.append(socket.create_connection(self.address, 10))
            self.clients[-1].sendall(bytes([len(self.clients)]))

    async def pick_up(self, numbers: list[int], count: int) -> dict[int, list[int]]:
        received: dict[int, list[int]] = {}
        async with asyncio.timeout(30):
            while sum(map(len, received.values())) < count:
                await asyncio.sleep(0.001)
                for number in numbers:
                    with socket.fromfd(self.shared.channel_of(number), socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                        try:
                            (descriptor,) = socket.recv_fds(channel, 1, 1)[1]
                        except BlockingIOError:
                            continue
                    with socket.socket(fileno=descriptor) as connection:
                        received.setdefault(number, []).append(connection.recv(1)[0])
        return received

    def close(self) -> None:
        self.shared.close()
        for client in self.clients:
            client.close()


def test_a_shared_port_spreads_connections_and_loses_none(monkeypatch: pytest.MonkeyPatch) -> None:
    assert preference({1, 2, 3, 5}, {1, 2, 5}, 3) == [5, 1, 2, 3]
    monkeypatch.setattr(shared_port, "PICKUP_S_MAX", 300)
    port = 55_560 + processes.free_offset()

    async def run() -> None:
        receivers = Receivers(port)
        receivers.connect(6)
        assert await receivers.pick_up([1, 2, 3], 6) == {1: [1, 4], 2: [2, 5], 3: [3, 6]}
        receivers.connect(3)
        assert await receivers.pick_up([1, 3], 2) == {1: [7], 3: [9]}
        receivers.shared.remove(2)  # killed with a connection in its queue
        assert await receivers.pick_up([1, 3], 1) == {3: [8]}
        monkeypatch.setattr(shared_port, "PICKUP_S_MAX", 0.05)
        receivers.connect(2)
        assert sorted((await receivers.pick_up([3], 2))[3]) == [10, 11]  # process 1 hangs
        receivers.shared.remove(1)
        receivers.shared.remove(3)
        with pytest.raises(ConnectionRefusedError):
            receivers.connect(1)
        receivers.close()

        monkeypatch.setattr(shared_port, "PICKUP_S_MAX", 300)
        receivers = Receivers(port, sticky=True)
        receivers.connect(3)
        assert list((await receivers.pick_up([1, 2, 3], 3)).values()) == [[1, 2, 3]]
        receivers.close()

    asyncio.run(run())


def test_merged_metrics_keep_every_sample() -> None:
    def page(value: int) -> str:
        registry = CollectorRegistry()
        Gauge("iotdb_up", "is up", registry=registry).set(1)
        Counter("calls", "", ["method"], registry=registry).labels('a "{b}" c\n').inc(value)
        Histogram("seconds", "two\nlines", registry=registry).observe(value)
        return generate_latest(registry).decode()

    def samples(text: str, **more: str) -> list[tuple]:
        return [
            (family.name, family.type, sample.name, sorted({**sample.labels, **more}.items()), sample.value)
            for family in text_string_to_metric_families(text)
            for sample in family.samples
        ]

    pages = {1: page(1), 2: DOWN_PAGE, 3: "", 4: page(4)}
    merged = merge_pages(pages)
    expected = [sample for number, text in pages.items() for sample in samples(text, process=str(number))]
    assert sorted(samples(merged)) == sorted(expected)
    names = [family.name for family in text_string_to_metric_families(merged)]
    assert len(names) == len(set(names))


def test_doctor_reports_a_machine_once_with_all_its_ports() -> None:
    report = {"unreached": [], "warnings": [], "version": "1", "settings": {}, "machine": {"ports_at_risk": 1}}
    report |= {"disk_free_bytes": GIB, "disk_reserve_bytes": 0, "sync_ms": 1}
    addresses = ["a:9003:40010:55560", "a:9005:40012:55560", "b:9003:40010:55560"]
    rows = [
        {"id": i, "node": text, "state": "normal", "clock_offset_ms": 0, "report": report}
        for i, text in enumerate(addresses)
    ]
    advice = [item.do.split()[2] for item in findings({"nodes": rows}, {"groups": []}) if "reserved" in item.do]
    assert [text.partition("=")[2] for text in advice] == ["9003-9006,40010-40013,55560", "9003-9004,40010-40011,55560"]


def test_any_key_can_be_set_on_the_command_line(tmp_path: Path) -> None:
    (tmp_path / "iotdb-cluster.properties").write_text("node_zone=b")
    words = ["-c", str(tmp_path), "-node_zone", "a", "-enable_mqtt_service", "true"]
    settings = read_settings(parse_arguments(words)).settings
    assert (settings.labels.zone, settings.mqtt_enabled) == ("a", True)
