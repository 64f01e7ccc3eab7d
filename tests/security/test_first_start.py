"""What a node requires before it writes any file: its first password, the secret, and correctly spelled keys."""

import os
import stat
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from iotdb_cluster.cluster.config import BadConfiguration, LoadedSettings, Settings
from iotdb_cluster.cluster.config.keys import KEYS
from iotdb_cluster.cluster.config.unknown_keys import STORAGE_KEYS, is_security_key
from iotdb_cluster.server.arguments import parse_arguments, read_settings
from iotdb_cluster.server.other_machines import check_peer_security
from tests.simulator.nodes import node_main, node_settings
from tests.simulator.world import NodeFailed, Simulation
from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.simulated_cluster import Trial

SECURITY_KEYS = [name for name, keys in KEYS.items() if is_security_key(keys[0])]
SEVERAL_MACHINES = "cluster_rpc_ip=db1\nseed_nodes=db1:9003,db2:9003,db3:9003\n"


def load(home: Path, text: str = "") -> LoadedSettings:
    (home / "conf").mkdir(exist_ok=True)
    (home / "conf/iotdb-cluster.properties").write_text(text)
    return read_settings(parse_arguments(["-home", str(home)]))


# --- the first password -----------------------------------------------------------------------------------------------


def test_the_password_comes_from_a_file_or_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "first").write_bytes(b"\xef\xbb\xbf tide \xc3\xa9 88\r\n")
    assert load(tmp_path, "admin_password=root\nadmin_password_file=first").settings.admin_password == " tide é 88"
    monkeypatch.setenv("IOTDB_ADMIN_PASSWORD", "ebb-4410")
    assert load(tmp_path, "admin_password=root").settings.admin_password == "ebb-4410"
    for text in ("admin_password_file=first", "admin_password=flow-1290"):
        with pytest.raises(BadConfiguration, match=r"IOTDB_ADMIN_PASSWORD and admin_password.* give different values"):
            load(tmp_path, text)


@pytest.mark.parametrize("content", [None, b"", b"\n", b"abc", b"two\nlines", b"caf\xe9-123"])
def test_an_unusable_password_is_an_error_and_not_the_default(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "first").write_bytes(content)
    with pytest.raises(BadConfiguration, match=f"admin_password_file={tmp_path}/first: "):
        load(tmp_path, "admin_password_file=first")


@pytest.mark.parametrize("variable", ["IOTDB_ADMIN_PASSWORD", "IOTDB_CLUSTER_SECRET"])
def test_an_empty_variable_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setenv(variable, "")
    with pytest.raises(BadConfiguration, match=f"^{variable}: "):
        load(tmp_path)


def test_seeds_do_not_form_a_cluster_if_only_some_have_a_password() -> None:
    simulation, names = Simulation(5, debug=False), ("node1", "node2")
    try:
        for name, password in zip(names, ("ebb-4410", "root"), strict=True):
            simulation.add_node(name, node_main(node_settings(name, names, admin_password=password)))
        with pytest.raises(NodeFailed, match=r"admin_password is .*'set'") as refusal:
            simulation.run_until(20_000)
        assert "ebb-4410" not in str(refusal.value)
    finally:
        simulation.close()


@pytest.mark.slow
def test_later_starts_keep_a_changed_password(new_cluster: Callable[..., Processes], tmp_path: Path) -> None:
    (tmp_path / "first").write_text("ebb-4410\n")
    with new_cluster(nodes=1, admin_password_file=tmp_path / "first") as cluster:

        def sql(password: str, statement: str = "SHOW VERSION") -> int:
            return run_iotdb("sql", "-p", cluster.ports[0], "--password", password, "-e", statement).returncode

        assert (sql("root"), sql("ebb-4410", "ALTER USER root SET PASSWORD 'flow-1290'")) == (1, 0)
        cluster.stop()
        cluster.launch(1)
        cluster.wait()
        assert (sql("ebb-4410"), sql("flow-1290")) == (1, 0)
        assert "ebb-4410" not in cluster.log(1)

        conf = cluster.member(1).conf / "iotdb-cluster.properties"
        conf.write_text(conf.read_text() + "rpc_tls_certifcate=node.pem\n")
        reload = run_iotdb("sql", "-p", cluster.ports[0], "--password", "flow-1290", "-e", "LOAD CONFIGURATION")
        assert (reload.returncode, "did you mean rpc_tls_certificate?" in reload.stdout + reload.stderr) == (1, True)


# --- the secret -------------------------------------------------------------------------------------------------------


def test_the_secret_is_created_once_where_nodes_look_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("IOTDB_HOME", str(tmp_path))
    path = tmp_path / "conf/cluster.secret"
    assert run_iotdb("secret").returncode == 0
    assert (list(path.parent.iterdir()), stat.S_IMODE(path.stat().st_mode)) == ([path], 0o600)
    secret = path.read_bytes().strip()
    assert len(bytes.fromhex(secret.decode())) == 32

    again = run_iotdb("secret", "-c", path.parent)
    assert (again.returncode, "was not changed" in again.stderr) == (1, True)
    assert run_iotdb("secret", "-c", tmp_path / "missing").returncode == 1
    assert "there is no user" in run_iotdb("secret", "-c", tmp_path, "--owner", "no-such-user").stderr
    settings = load(tmp_path, SEVERAL_MACHINES).settings
    assert settings.credentials.cluster_secret == secret
    check_peer_security(settings)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_root_creates_the_secret_for_the_owner_of_the_directory(tmp_path: Path) -> None:
    for name, options, uid in (("a", (), 4_321), ("b", ("--owner", "5556"), 5_556)):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, 4_321, -1)
        assert run_iotdb("secret", "-c", tmp_path / name, *options).returncode == 0
        assert (tmp_path / name / "cluster.secret").stat().st_uid == uid


def test_a_secret_is_exposed_if_every_user_can_reach_and_read_it() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        home = Path(directory)
        (home / "secret").write_text("s" * 20)
        for home_mode, file_mode, count in ((0o700, 0o644, 0), (0o755, 0o640, 0), (0o711, 0o644, 1)):
            home.chmod(home_mode)
            (home / "secret").chmod(file_mode)
            warnings = load(home, "cluster_secret_file=secret").settings.credentials.permission_warnings()
            assert [warning.what for warning in warnings] == [f"every user of this machine can read {home}/secret"][
                :count
            ]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "cluster_rpc_ip=127.0.0.2\nseed_nodes=127.0.0.1:9003,127.0.0.2:9003",
        "cluster_rpc_ip=db1\nseed_nodes=db1:9003",
        "cluster_rpc_ip=db1\nseed_nodes=db1:9003,db1:9005\nprocesses=2",
        SEVERAL_MACHINES + "internal_security_optional=true",
    ],
)
def test_one_machine_and_the_opt_out_need_no_secret(tmp_path: Path, text: str) -> None:
    settings = load(tmp_path, text).settings
    check_peer_security(settings)
    assert not settings.credentials.authenticates_peers


@pytest.mark.parametrize("changes", [{}, {"joins": True}, {"processes": 0}, {"processes": 4}])
def test_several_machines_need_a_secret(tmp_path: Path, changes: dict[str, int]) -> None:
    settings: Settings = replace(load(tmp_path, SEVERAL_MACHINES).settings, **changes)
    with pytest.raises(BadConfiguration, match=r"needs a secret.* copy it to this one.* with `iotdb secret` on one"):
        check_peer_security(settings)
    assert [path.name for path in tmp_path.iterdir()] == ["conf"]


# --- misspelled keys --------------------------------------------------------------------------------------------------


def misspellings(name: str) -> set[str]:
    """Return the name with each letter left out, doubled or swapped with the next, and in other styles."""
    slips = {
        name[:at] + middle + name[at + 2 :]
        for at in range(len(name) - 1)
        for middle in (name[at + 1], name[at] * 2 + name[at + 1], name[at + 1] + name[at])
    }
    return (slips | {name.upper(), name.replace("_", "-"), name.replace("_", "."), name + "s"}) - KEYS.keys()


@pytest.mark.parametrize("name", SECURITY_KEYS)
def test_every_slip_in_a_security_key_stops_the_start(tmp_path: Path, name: str) -> None:
    for slip in sorted(misspellings(name))[:: 1 + len(name) // 8]:
        with pytest.raises(BadConfiguration, match=r"iotdb-cluster.properties:2: unknown key .* a security key"):
            load(tmp_path, f"# comment\n{slip}=false")


@pytest.mark.parametrize("name", sorted(STORAGE_KEYS))
def test_a_slip_in_a_storage_key_stops_the_start(tmp_path: Path, name: str) -> None:
    for slip in sorted(misspellings(name))[:: 1 + len(name) // 4]:
        with pytest.raises(BadConfiguration, match=rf"unknown key .*did you mean {name}\? .* a storage key"):
            load(tmp_path, f"{slip}=3")


def test_the_security_keys_are_those_that_restrict_access() -> None:
    assert {"cluster_secret_file", "internal_tls_ca", "admin_password", "rpc_address"} < set(SECURITY_KEYS)
    assert {"internal_security_optional", "postgres_read_only", "web_plain_passwords"} < set(SECURITY_KEYS)


@pytest.mark.parametrize(
    "line",
    ["secret=conf/s", "tls_cert=a.pem", "enable_thrift_ssl=true", "root_pwd=ebb-4410", "admin_password ebb-4410"],
)
def test_other_keys_that_promise_protection_stop_the_start(tmp_path: Path, line: str) -> None:
    with pytest.raises(BadConfiguration, match="looks like a security key") as refusal:
        load(tmp_path, line)
    assert "ebb-4410" not in str(refusal.value)


@pytest.mark.parametrize("line", ["enable_thrift_ssl=false", "key_store_pwd=", "mqtt_prot=1884", "dn_rpc_port=6667"])
def test_harmless_unknown_keys_are_only_logged(tmp_path: Path, line: str) -> None:
    (notice,) = load(tmp_path, line).notices
    assert f"unknown key {line.partition('=')[0]}" in notice


def test_a_directory_that_stays_open_to_other_users_is_a_problem() -> None:
    with Trial(1, nodes=1, replication=1) as trial:

        async def report() -> None:
            trial.nodes[1].log_exposure(["/volume/data"])

        assert "/volume/data" not in str(trial.send_command(1, "checkup"))
        trial.run(report())
        assert "other users can access /volume/data" in str(trial.send_command(1, "checkup"))
