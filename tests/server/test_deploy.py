"""Static checks of deploy/: the settings that its commands produce must match the ports and paths it declares."""

import json
import re
import shlex
import shutil
import tomllib
from pathlib import Path
from string import Template

import pytest
import yaml

from iotdb_cluster.cli.main import COMMANDS
from iotdb_cluster.cli.nodetool.commands import main as nodetool
from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.server.arguments import parse_arguments, read_settings

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", "")
COMPOSE = re.sub(r"\$\{\w+:-(\w+)}", r"\1", (ROOT / "deploy/compose.yaml").read_text())  # variables at their defaults
SERVICES = yaml.safe_load(COMPOSE)["services"]


def instructions(name: str) -> list[str]:
    return re.findall(rf"^{name} (.*)$", DOCKERFILE, re.MULTILINE)


def copies() -> list[list[str]]:
    return [[word for word in line.split() if not word.startswith("--")] for line in instructions("COPY")]


def container_settings(command: list[str], home: Path) -> Settings:
    """Return the settings of a container with this command, using `home` as its volume."""
    (volume,) = instructions("VOLUME")
    assert instructions("ENV") == [f"IOTDB_HOME={volume}"]
    for source, *_, target in copies():
        if target.startswith(volume):
            path = home / Path(target).relative_to(volume)
            path.parent.mkdir(exist_ok=True)
            shutil.copy(ROOT / source, path)
    assert command[0] == "node"
    loaded = read_settings(parse_arguments([*command[1:], "-home", str(home)]))
    assert loaded.notices == ()
    return loaded.settings


def reachable_ports(settings: Settings) -> set[int]:
    listeners = {
        settings.address.client_port: settings.client_listen_host,
        settings.web_port: settings.web_listen_host,
        settings.mqtt_port: settings.mqtt_listen_host,
        settings.postgres_port: settings.postgres_listen_host,
        settings.influx_port: settings.influx_listen_host,
    }
    return {port for port, host in listeners.items() if host in ("", "0.0.0.0")}


def test_docker_image_installs_all_dependencies_from_lock_file() -> None:
    assert all((ROOT / source).exists() for *sources, _ in copies() for source in sources)
    assert "--require-hashes --requirement /source/requirements/server.lock" in instructions("RUN")[0]
    assert "--no-deps /source " in instructions("RUN")[1]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = {re.split(r"[<>=]", line)[0] for line in project["dependencies"]}
    assert required <= set(re.findall(r"^([\w-]+)==", (ROOT / "requirements/server.lock").read_text(), re.MULTILINE))


def test_the_exposed_ports_of_the_image_are_reachable(tmp_path: Path) -> None:
    settings = container_settings(json.loads(instructions("CMD")[0]), tmp_path)
    assert reachable_ports(settings) == {55_560, 18_080, 1883, 8086, 5432}
    assert reachable_ports(settings) <= set(map(int, instructions("EXPOSE")[0].split()))
    assert settings.web_plain_passwords  # a browser on the host does not come from the container's loopback


@pytest.mark.parametrize("name", SERVICES)
def test_compose_publishes_listening_ports_on_loopback(tmp_path: Path, name: str) -> None:
    settings = container_settings([str(word) for word in SERVICES[name]["command"]], tmp_path)
    assert settings.processes == 1  # more would add members to an existing deployment
    assert settings.address.host == name
    published = [mapping.split(":") for mapping in SERVICES[name]["ports"]]
    assert {(host, int(port)) for host, _, port in published} == {
        ("127.0.0.1", port) for port in reachable_ports(settings)
    }
    everything = [mapping.split(":")[1] for service in SERVICES.values() for mapping in service["ports"]]
    assert all(everything.count(port) == 1 for _, port, _ in published)


@pytest.mark.parametrize("name", SERVICES)
def test_compose_requires_a_password_and_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    for variable, value in SERVICES[name]["environment"].items():
        assert value.startswith(f"${{{variable}:?"), "Compose must stop if it is not set"
        monkeypatch.setenv(variable, f"value of {variable}")
    settings = container_settings([str(word) for word in SERVICES[name]["command"]], tmp_path)
    assert settings.admin_password == "value of IOTDB_ADMIN_PASSWORD"
    assert settings.credentials.cluster_secret == b"value of IOTDB_CLUSTER_SECRET"


def test_the_image_does_not_contain_the_secrets_of_compose() -> None:
    assert "deploy/.env" in (ROOT / ".dockerignore").read_text().splitlines()


def test_no_two_compose_services_build_the_same_tag() -> None:
    tags = [service.get("image", name) for name, service in SERVICES.items() if "build" in service]
    assert len(set(tags)) == len(tags) == len(SERVICES)


@pytest.mark.parametrize("target", ["/mnt/share/backup", "/var/backups/iotdb/monday", "/tmp/backup"])
def test_systemd_unit_permits_writing_to_backup_directories(target: str) -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)$", (ROOT / "deploy/iotdb.service").read_text(), re.MULTILINE))
    assert unit["ProtectSystem"] == "strict"
    assert "PrivateTmp" not in unit
    assert any(Path(target).is_relative_to(path.removeprefix("-")) for path in unit["ReadWritePaths"].split())


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_is_documented(command: str) -> None:
    assert f"`iotdb {command}`" in (ROOT / "docs/tools.md").read_text().partition("\n## ")[0]


def test_deployments_restart_failed_nodes_but_not_removed_ones() -> None:
    unit = (ROOT / "deploy/iotdb.service").read_text().splitlines()
    assert {"StartLimitIntervalSec=0", "Restart=on-failure", "RestartPreventExitStatus=3"} <= set(unit)
    for service in SERVICES.values():
        assert service["restart"] == "unless-stopped"
        assert parse_arguments([str(word) for word in service["command"][1:]]).idle_if_refused


def test_the_timer_verifies_the_repository() -> None:
    unit = (ROOT / "deploy/iotdb-verify.service").read_text()
    variables = dict(word.split("=") for line in re.findall(r"\nEnvironment=(.*)", unit) for word in shlex.split(line))
    (line,) = re.findall(r"\nExecStart=\S+ nodetool (.*)", unit)
    name, *arguments = Template(line).substitute(variables).split()
    assert name == "verify"
    assert nodetool.commands[name].make_context(name, arguments).params["repository"] == "/var/backups/iotdb"
