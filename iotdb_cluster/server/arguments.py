"""Parses a node's command line and combines it with the property files into settings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from iotdb_cluster.cluster.config import BadConfiguration, LoadedSettings, Settings
from iotdb_cluster.cluster.config.keys import KEYS
from iotdb_cluster.cluster.config.memory import default_memtable_bytes, default_query_bytes, memory_limit
from iotdb_cluster.cluster.config.property_files import FILES, PropertyFile, load
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.server.command_names import name_of, own_name
from iotdb_cluster.server.credentials import with_credentials
from iotdb_cluster.server.homes import default_home, home_of
from iotdb_cluster.server.memory import usable_bytes

USAGE = """usage: {name} [-s | -a [--replace NODE]] [printgc] [-c CONF_DIR] [-home DIR]
           [-cluster_rpc_ip HOST] [-internal_meta_port N] [-internal_data_port N] [-cluster_rpc_port N]
           [-seed_nodes LIST] [-default_replica_num N] [-nodetool_port N] [-web_port N] [--accept-loss]
           [--processes N|auto] [--idle-if-refused]
       {name} -r IP META_PORT | host=NAME [-c CONF_DIR] [-seed_nodes LIST]

Run one node in the foreground, or several with --processes, until Ctrl-C or SIGTERM.
SIGHUP reloads the configuration.

  -c CONF_DIR        directory of iotdb-cluster.properties and iotdb-engine.properties
  -home DIR          directory for data/, logs/ and node.pid; default: IOTDB_HOME, else CONF_DIR (its parent
                     if it is named conf), else {home}
  --processes N      run N nodes behind one client port and restart those that die; auto: one per core
  -a                 join a running cluster through the seed nodes
  --replace NODE     join as the replacement of the dead member with this node id
  --accept-loss      start without corrupt log entries and shards, or join without the data that only NODE had
  --idle-if-refused  if the cluster has removed or refused the node, wait for SIGTERM before exiting with code 3
  -r IP META_PORT    remove a member, or with host=NAME a whole machine, as {remove} does
  -NAME VALUE        any other option overrides the property file key of that name
  -s, -sc, printgc   accepted and ignored"""
OVERRIDES = {"--processes"} | {f"-{name}" for name, keys in KEYS.items() if any(key.setting for key in keys)}


@dataclass(slots=True)
class NodeArguments:
    """A node's parsed command line."""

    words: tuple[str, ...] = ()
    conf: Path | None = None
    explicit_home: Path | None = None
    overrides: dict[str, str] = field(default_factory=dict)
    print_gc: bool = False
    accept_loss: bool = False
    idle_if_refused: bool = False
    joins: bool = False
    replaces: int = 0

    @property
    def home(self) -> Path:
        """The directory that contains `logs/`, `node.pid` and, by default, `data/`."""
        return self.explicit_home or home_of(self.conf)


def usage() -> str:
    """Return the help text."""
    return USAGE.format(name=own_name("node"), remove=name_of("remove"), home=default_home())


def _synopsis() -> str:
    return usage().partition("\n\n")[0]


def parse_arguments(words: Sequence[str]) -> NodeArguments:
    """Parse a node's command line. Raises BadConfiguration for an unknown option or a missing value."""
    arguments = NodeArguments(tuple(words))
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if word == "printgc":
            arguments.print_gc = True
        elif word == "--accept-loss":
            arguments.accept_loss = True
        elif word == "--idle-if-refused":
            arguments.idle_if_refused = True
        elif word in ("-s", "-sc"):
            continue
        elif word == "-a":
            arguments.joins = True
        elif word.startswith("--replace="):  # one word can come from one variable of a container
            rest[:0] = word.split("=", 1)
        elif word == "--replace":
            value = rest.pop(0) if rest else ""
            if not value.isdecimal() or not int(value):
                raise BadConfiguration(f"--replace needs the node id of the dead member, not {value!r}\n{_synopsis()}")
            arguments.joins, arguments.replaces = True, int(value)
        elif word in {"-c", "-home", *OVERRIDES}:
            if not rest:
                raise BadConfiguration(f"{word} needs a value\n{_synopsis()}")
            value = rest.pop(0)
            if word == "-c":
                arguments.conf = Path(value)
            elif word == "-home":
                arguments.explicit_home = Path(value)
            else:
                arguments.overrides[word.lstrip("-")] = value
        elif not word.startswith("-") and arguments.conf is None:
            arguments.conf = Path(word)
        else:
            raise BadConfiguration(f"{word} is not an option of this command\n{_synopsis()}")
    return arguments


def read_property_files(conf: Path) -> list[PropertyFile]:
    """Read the property files that exist in a directory. Raises BadConfiguration."""
    files = []
    for name in FILES:
        path = conf / name
        try:
            files.append(PropertyFile.decode(name, str(path), path.read_bytes()))
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            raise BadConfiguration(f"cannot read {path}: {error.strerror}") from None
    return files


def _memory_defaults(settings: Settings) -> PropertyFile:
    """Return the defaults that follow from the node's memory, as a file that the real ones override."""
    limit = memory_limit(settings.node_memory_bytes, usable_bytes())
    lines = (
        f"memtable_memory_mb={default_memtable_bytes(limit) // MIB}",
        f"node_query_memory_mb={default_query_bytes(limit) // MIB}",
    )
    return PropertyFile(FILES[1], "memory of this node", "\n".join(lines))


def read_settings(arguments: NodeArguments) -> LoadedSettings:
    """Build the settings from the property files and the command line. Raises BadConfiguration.

    An explicitly named configuration directory must contain at least one of the files.
    """
    conf = arguments.conf or arguments.home / "conf"
    files = read_property_files(conf)
    if arguments.conf is not None and not files:
        raise BadConfiguration(f"{conf} contains neither {FILES[0]} nor {FILES[1]}")
    home = str(arguments.home.resolve())
    defaults = _memory_defaults(load(files, arguments.overrides, home).settings)
    loaded = load([defaults, *files], arguments.overrides, home)
    settings = replace(
        with_credentials(loaded.settings, conf),
        accept_loss=arguments.accept_loss,
        joins=arguments.joins,
        replaces=arguments.replaces,
    )
    # A supervisor checks this itself, because its processes can also join through each other.
    if (
        settings.joins
        and settings.processes == 1
        and all(seed.name == settings.address.name for seed in settings.seeds)
    ):
        raise BadConfiguration(
            f"seed_nodes names only this node, {settings.address.name}: to join a cluster, list one of its members"
        )
    return replace(loaded, settings=settings)
