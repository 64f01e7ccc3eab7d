"""`iotdb secret` creates the file with which the nodes of a cluster recognize each other."""

from __future__ import annotations

import os
import pwd
import secrets
import tempfile
from pathlib import Path

import click

from iotdb_cluster.server.credentials import SECRET_FILE
from iotdb_cluster.server.exit_codes import CommandFailed
from iotdb_cluster.server.homes import default_home

SECRET_BYTES = 32


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "-c",
    "conf",
    metavar="CONF_DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory of the node's property files (default: that of `iotdb node`).",
)
@click.option("--owner", metavar="USER", help="The user that runs the node (default: the owner of the directory).")
def secret(conf: Path | None, owner: str | None) -> None:
    """Create the secret of a cluster, as the file cluster.secret beside the property files.

    Run this once, and copy the file to every other machine. An existing secret is never replaced.
    """
    if conf is not None and not conf.is_dir():
        raise CommandFailed(f"{conf} does not exist: name the directory of the node's property files")
    path = (conf or default_home() / "conf") / SECRET_FILE
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        _create(path, _owner_id(path.parent, owner))
    except OSError as error:
        if not os.path.lexists(path):
            raise CommandFailed(f"cannot create {path}: {error.strerror}") from None
        raise CommandFailed(f"{path} exists, and was not changed: copy it to the other machines") from None
    click.echo(f"wrote {path}")
    click.echo("Copy it to the same directory on every other machine, readable only by the user that runs the node.")


def _owner_id(directory: Path, owner: str | None) -> int:
    if owner is None:
        return directory.stat().st_uid if os.geteuid() == 0 else os.geteuid()
    try:
        return int(owner) if owner.isdecimal() else pwd.getpwnam(owner).pw_uid
    except KeyError:
        raise CommandFailed(f"there is no user {owner!r}") from None


def _create(path: Path, uid: int) -> None:
    """Write a new secret that only one user can read. It gets its name once it is complete. Raises OSError."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as file:
        file.write(secrets.token_hex(SECRET_BYTES) + "\n")
        file.flush()
        os.fchown(file.fileno(), uid, -1)
        os.fsync(file.fileno())
        os.link(file.name, path)  # unlike a rename, this fails if the name exists
