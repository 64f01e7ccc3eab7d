"""`iotdb accounts` against a running node, whose ports must all accept the secrets."""

from __future__ import annotations

import csv
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import psycopg
import pytest

from iotdb_cluster.cli.accounts import fleet
from iotdb_cluster.cli.accounts.secrets_file import SecretsFile, locked_secrets
from iotdb_cluster.cli.client.connection import LoginOptions, RequestRefused
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.runtime.channels import LINK_PATH
from tests.support import mqtt_packets as mqtt
from tests.support.commands import run_iotdb
from tests.support.http_calls import HttpCaller
from tests.support.write_interfaces import PASSWORD, Target, rows_of, unique

pytestmark = pytest.mark.slow

ACCEPTED = b"\x20\x02\x00\x00"


class Operator:
    """Runs the commands for a fleet with a role of its own, in the current directory."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.role = unique("fleet")
        target.run(f"CREATE ROLE {self.role}")

    def run(self, arguments: str, code: int = 0) -> str:
        done = run_iotdb("accounts", *arguments.split(), "-p", self._target.port)
        assert done.returncode == code, done
        assert "isk1_" not in done.stdout + done.stderr
        return done.stdout + done.stderr

    def create(self, *names: str, output: str = "old.csv", code: int = 0) -> str:
        with Path("list.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("site", "unit"), *(("north", name) for name in names)])
        return self.run(f"create list.csv --column unit --role {self.role} -o {output}", code)

    def accepted(self, secrets: dict[str, str]) -> list[str]:
        users = []
        for user, secret in secrets.items():
            with closing(mqtt.Link(self._target.mqtt_port, mqtt.connect(user=user, password=secret))) as link:
                users += [user] if link.connack == ACCEPTED else []
        return users


def secrets_in(name: str) -> dict[str, str]:
    with Path(name).open(encoding="utf-8", newline="") as file:
        return {row["user"]: row["secret"] for row in csv.DictReader(file)}


@pytest.fixture
def operator(target: Target, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Operator:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fleet, "BATCH_USERS", 2)
    return Operator(target)


def test_odd_names_and_repeated_runs(operator: Operator, target: Target) -> None:
    names = ["7", "007", "p1", "P1", "with", "Kühlraum 3", 'a"b,c', "o'x`y", "x;--", "1d", "泵1", "create link"]
    operator.create(*names[:5])
    first = secrets_in("old.csv")
    assert "added 7 secrets" in operator.create(*names)
    assert "added 0 secrets" in operator.create(*names)
    assert "from an earlier run" in operator.create(*names, output="other.csv")
    assert first.items() < secrets_in("old.csv").items()
    assert operator.accepted(secrets_in("old.csv")) == names
    assert Path("old.csv").stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in Path().iterdir()) == ["list.csv", "old.csv"]
    assert len(rows_of(target.admin, f"LIST USER OF ROLE {operator.role}")) == len(names)

    target.run(*(f"DROP USER `{name.replace('`', '``')}`" for name in names))
    assert "does not accept the secret" in operator.create(*names, code=3)
    assert first.items() < secrets_in("old.csv").items()


def test_an_interrupted_run_replaces_only_the_secrets_that_it_lost(operator: Operator) -> None:
    operator.create("i1", output="earlier.csv")
    for output, run in {
        "old.csv": lambda code: operator.create("i1", "i2", "i3", "i4", code=code),
        "new.csv": lambda code: operator.run("rotate old.csv -o new.csv", code),
    }.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SecretsFile, "complete", Mock(side_effect=[KeyboardInterrupt, OSError(28, "No space")]))
            run(130)
            assert "No space" in run(1)
        assert "added 3 secrets" in run(0)
        assert operator.accepted(secrets_in(output)) == ["i2", "i3", "i4"]
    assert operator.accepted(secrets_in("earlier.csv") | secrets_in("old.csv")) == ["i1", "i2", "i3", "i4"]


def test_a_rotation_waits_for_devices_that_have_not_switched(operator: Operator) -> None:
    operator.create("r1", "r2", "r3")
    operator.run("rotate old.csv -o new.csv")
    assert "added 0 secrets" in operator.run("rotate old.csv -o new.csv")
    assert "already two" in operator.run("rotate old.csv -o third.csv", 3)
    assert "newer secret" in operator.run("revoke --keep old.csv", 3)
    old, new = secrets_in("old.csv"), secrets_in("new.csv")
    assert operator.accepted(old) == operator.accepted(new | {"r2": old["r2"]}) == ["r1", "r2", "r3"]
    assert "skipped r2: the last login" in operator.run("revoke --keep new.csv", 3)
    assert operator.accepted(old) == ["r2"]
    operator.run("revoke --keep new.csv --force")
    assert "does not accept" in operator.run("revoke --keep old.csv --force", 3)
    assert (operator.accepted(old), operator.accepted(new)) == ([], ["r1", "r2", "r3"])


def test_a_fleet_moves_from_passwords_to_secrets(operator: Operator, target: Target) -> None:
    user = target.user()
    assert "without the role" in operator.create(user, code=3)
    target.run(f"GRANT ROLE {operator.role} TO {user}")
    operator.create(user)
    assert operator.accepted({user: PASSWORD}) == operator.accepted(secrets_in("old.csv")) == [user]
    assert "1 password" in operator.run("revoke --keep old.csv")
    assert operator.accepted({user: PASSWORD}) == []


def test_an_unusable_output_changes_nothing(operator: Operator, target: Target) -> None:
    assert "not a file of secrets" in operator.create("u1", output="list.csv", code=1)
    assert "No such file" in operator.create("u1", output="missing/old.csv", code=1)
    with locked_secrets(Path("old.csv")):
        assert "another iotdb accounts" in operator.create("u1", code=1)
    assert rows_of(target.admin, f"LIST USER OF ROLE {operator.role}") == []


def test_every_port_accepts_a_secret_until_it_is_revoked(operator: Operator, target: Target) -> None:
    user = "a4:cf:12:0b:33:01"
    operator.create(user)
    operator.run("rotate old.csv -o new.csv")
    secrets = [secrets_in(name)[user] for name in ("old.csv", "new.csv")]
    member = target.cluster.member(1)
    postgres_address = f"host=127.0.0.1 port={member.postgres_port} dbname=information_schema"
    with ExitStack() as stack:
        clients = []
        for secret in secrets:
            connections = (
                LoginOptions("127.0.0.1", target.port, user, secret, "UTC").connect(CURRENT_DIALECT),
                mqtt.Link(target.mqtt_port, mqtt.connect(user=user, password=secret)),
                psycopg.connect(postgres_address, user=user, password=secret, autocommit=True),
                HttpCaller(member.web_port),
            )
            clients.append([stack.enter_context(closing(connection)) for connection in connections])

        def check_works(index: int) -> None:
            thrift, link, postgres, web = clients[index]
            assert rows_of(thrift, "SHOW CURRENT_USER") == [(user.encode(),)]
            assert link.exchange(b"\xc0\0") == b"\xd0\0"
            assert postgres.execute("SELECT current_user").fetchall() == [(user,)]
            assert web.call("POST", "/rest/v2/query", '{"sql": "SHOW VERSION"}', f"{user}:{secrets[index]}")[0] == 200
            assert web.call("POST", f"/write?db=d&u={user}&p={secrets[index]}", "", "")[0] == 403  # not 401
            assert web.call("POST", LINK_PATH, "", f"{user}:{secrets[index]}")[0] == 415  # checked after the login

        check_works(0)
        check_works(1)
        operator.run("revoke --keep new.csv")
        check_works(1)
        thrift, link, postgres, web = clients[0]
        with pytest.raises(RequestRefused, match=r"802.*was revoked"):
            thrift.execute("SHOW VERSION")
        assert link.receive() == mqtt.CLOSED
        with pytest.raises(psycopg.OperationalError):
            postgres.execute("SELECT 1")
        assert web.call("POST", "/write?db=d", "", f"{user}:{secrets[0]}")[0] == 401

    assert operator.accepted({secrets[1]: user}) == []  # a device with the two fields swapped
    logs = "".join(path.read_text() for path in target.cluster.directory.rglob("log_*.log"))
    assert f"users={user}" in logs
    assert "user=isk1_***" in logs
    assert not any(secret in logs for secret in secrets)
