"""Data and backups of earlier releases open in full; `create_samples.py` describes the files."""

import csv
import io
import re
import tarfile
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest

from bench.harness.thrift import execute_as_0_12
from iotdb_cluster.storage.chunk.layout import SUMMARIES_VERSION
from tests.released.fleet_load import FleetLoad, chunk_versions, compact
from tests.support.commands import run_iotdb
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

HERE = Path(__file__).parent
# By release: the password of the user `reader`, and a query that this user may run.
READERS = {
    "d08a80a": ("secret2", "SELECT * FROM root.rounded.d1"),
    "51cbfc0": ("secret1", "SELECT COUNT(d), MAX_VALUE(i) FROM root.alpha.d1 GROUP BY ([0, 2000000), 100s)"),
}
READERS |= dict.fromkeys(
    ["742e3cc2", "70a8ba32", "568a9a51", "e0fcb400", "2b7c3579", "2c960d0c", "790dd7ff"], READERS["51cbfc0"]
)
# By release: a database with files in the first time partition, and the newest version of its chunk files.
FILES = {
    "d08a80a": ("root.plant", 2),
    "51cbfc0": ("root.alpha", 2),
    "742e3cc2": ("root.alpha", 3),
    "70a8ba32": ("root.alpha", 4),
    "568a9a51": ("root.alpha", 4),
    "e0fcb400": ("root.alpha", 4),
    "2b7c3579": ("root.alpha", 5),
    "2c960d0c": ("root.alpha", 5),
    "790dd7ff": ("root.alpha", 5),
}
# By name of a file of queries: the database that they read.
TABLE_DATABASES = {
    "tables": "works",
    "views": "farm",
    "corrections": "yard",
    "saved": "mill",
    "lasting": "hall",
    "alerts": "ice",
}
# The views that are computed again, because their release could store wrong values. See the upgrade notes.
COUNTER_VIEWS = {"yard.energy", "hall.used"}
OTHER_CORRECTED_VIEWS = {"2c960d0c": {"hall.held"}}
OTHER_CORRECTED_VIEWS |= {release: {"farm.daily", "farm.monthly"} for release in ("70a8ba32", "568a9a51")}  # zone rules
DAIRY_PASSWORD = "Sample-only-7301"  # of the users who have grants in the database `dairy`


def extract(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as opened:
        opened.extractall(directory)


def cells(output: str) -> list[list[str]]:
    """Parse the shell's output. Releases differ in which strings they quote."""
    return list(csv.reader(io.StringIO(output)))


def rows_of(cluster: Processes, statements: str, user: str = "root", database: str | None = "dairy") -> list[list[str]]:
    """Run statements in the shell, and return the output without its first line. Without `database`, in the tree."""
    password = "root" if user == "root" else DAIRY_PASSWORD
    options = ["-u", user, "-pw", password, "--format", "csv", "--numbers", "--stop-on-error"]
    options += ["--database", database] if database else []
    run = run_iotdb("sql", "-p", cluster.loopback.current_members[-1].client_port, *options, "-e", statements)
    assert run.returncode == 0, run.stdout + run.stderr
    return cells(run.stdout)[1:]


def check_alerts_and_screens(cluster: Processes, *, is_restored: bool) -> None:
    (alert,) = rows_of(cluster, "SELECT table_name, condition, receivers, owner FROM information_schema.alerts")
    assert alert == ["warm", "temp > 4 FOR 1h UNTIL temp < 0", "shift", "root"]
    assert [row[0] for row in rows_of(cluster, "SHOW RECEIVERS")] == ["shift"]
    assert [row[:2] for row in rows_of(cluster, "SHOW SCREENS")] == [["wall", "root"], ["north", "carl"]]

    ((link,),) = rows_of(cluster, "SELECT link FROM vault")
    with closing(HttpCaller(cluster.loopback.current_members[-1].web_port)) as caller:
        ask = partial(caller.ask_screen, link)
        if is_restored:
            status, refusal = ask("definition")
            assert (status, "is paused" in refusal["message"]) == (403, True)
            rows_of(cluster, "ALTER SCREENS RESUME")
        chart, request = ask("definition")[1]["charts"][0], {"kind": "Groups", "by": "tank", "limit": 9, "offset": 0}
        assert ask("chart-summary", charts=[chart], request=request)[1] == [["t1"], ["t2"]]  # of its owner's site
        assert ask("chart-summary", charts=[f"{chart}&field=fat"], request=request)[1]["code"] == 803


def check_passed_on_grants(cluster: Processes) -> None:
    """Check the grants that anna gave to bert, carl to dora, and emil to fred before he lost the grant option."""
    for user, tanks in ("bert", "t1 t2 t3"), ("dora", "t1"), ("fred", "t1 t2 t3"):
        assert rows_of(cluster, "SELECT DISTINCT tank FROM tanks ORDER BY 1", user) == [[t] for t in tanks.split()]
    count = "SELECT COUNT(d) FROM root.alpha.d1"
    assert rows_of(cluster, count, "bert", None) == rows_of(cluster, count, "root", None) != []


def check_content(release: Path, queries: Path, cluster: Processes, *, is_restored: bool = False) -> None:
    """Compare the cluster's results with those that the release gave."""
    port = cluster.loopback.current_members[-1].client_port

    def output(tool: str, *words: object) -> str:
        run = run_iotdb(tool, "-p", port, *words)
        assert run.returncode == 0, run.stdout + run.stderr
        return run.stdout

    def old_dialect(*words: object) -> str:
        return output("cli", "-format", "csv", "-disableISO8601", *words)

    def current_dialect(*words: object) -> str:
        return output("sql", "--format", "csv", "--numbers", "--zone", "UTC", *words)

    expected = (release / "answers.csv").read_text()
    actual = old_dialect("-f", queries)
    assert cells(actual) == cells(expected)
    assert actual == expected or release.name == "d08a80a"  # its strings with trailing blanks are now quoted
    password, query = READERS[release.name]
    rows = old_dialect("-u", "reader", "-pw", password, "-e", query)
    assert rows.count("\n") > 1
    assert rows in expected
    if (release / "current.sql").exists():
        assert current_dialect("-f", release / "current.sql") == (release / "current.csv").read_text()
        last = current_dialect(
            "-u", "viewer", "-pw", "secret22", "-e", "SELECT LAST * FROM root.now.** ORDER BY TIMESERIES"
        )
        assert last == (release / "viewer.csv").read_text()
    for name, database in TABLE_DATABASES.items():
        if (release / f"{name}.sql").exists():
            rows = current_dialect("--database", database, "-f", release / f"{name}.sql")
            assert cells(rows) == cells((release / f"{name}.csv").read_text())
    if (release / "grants.sql").exists():
        for user, secret in ("root", "root"), ("shop", "Sample-only-5528"):
            rows = current_dialect("-u", user, "-pw", secret, "--database", "cold", "-f", release / "grants.sql")
            assert cells(rows) == cells((release / f"grants-{user}.csv").read_text())
    if (release / "lasting.sql").exists():
        _, (secret,) = cells(current_dialect("--database", "hall", "-e", "SELECT secret FROM vault"))
        own_rows = "SELECT unit, count(*), sum(kw) FROM fans GROUP BY 1"
        rows = current_dialect("-u", "f1", "-pw", secret, "--database", "hall", "-e", own_rows)
        assert cells(rows)[1:] == [["f1", "401", "1203.0"]]
    if (release / "corrections.sql").exists():
        _, rule, *_ = cells(current_dialect("--database", "yard", "-e", "SHOW MQTT RULES"))
        assert rule[:5] == ["fans", "hall/{hall}/fan", "yard", "fans", "time='ts', time_zone='UTC'"]
    if (release / "saved.sql").exists():
        for listing, names in ("SHOW SITES", ["west"]), ("SHOW LINKS", ["up", "up"]):  # a row for each table
            assert [row[0] for row in cells(current_dialect("--database", "mill", "-e", listing))[1:]] == names
    if (release / "alerts.sql").exists():
        check_alerts_and_screens(cluster, is_restored=is_restored)
        check_passed_on_grants(cluster)
        assert "a backup every 15m to /tmp/iotdb-sample-790dd7ff/repository" in cluster.nodetool("schedule").stdout
    assert not cluster.complaints()


def recomputed_views(cluster: Processes) -> set[str]:
    """Refresh all materialized views, and return those of which any node has computed a row."""
    views = rows_of(cluster, "SELECT database, table_name FROM materialized_views", database="information_schema")
    if views:
        rows_of(
            cluster, ";".join(f"REFRESH MATERIALIZED VIEW {'.'.join(view)}" for view in views), database=views[0][0]
        )
    counts: Counter[str] = Counter()
    for member in cluster.loopback.current_members:
        with urlopen(f"http://127.0.0.1:{member.web_port}/metrics") as response:
            for view, count in re.findall(r'computed_rows_total{view="(.*)"} (\d+)', response.read().decode()):
                counts[view] += int(count)
    assert counts.keys() == set(map(".".join, views))
    return set(+counts)


def compact_with_a_fleet(cluster: Processes, database: str) -> None:
    """Rewrite the old files together with multi-device data in the current format, then drop the new series."""
    ports = [member.client_port for member in cluster.loopback.current_members]
    fleet = FleetLoad(f"{database}.added", devices=20, devices_max=30)
    for port in ports:
        fleet.write(port)
    compact(ports)
    assert max(chunk_versions(cluster.directory)) == SUMMARIES_VERSION
    fleet.check(ports[0])
    execute_as_0_12(ports[0], f"DELETE TIMESERIES {fleet.prefix}")


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(HERE.glob("*/data.tar.xz")), ids=lambda path: path.parent.name)
def test_data_of_earlier_releases_opens_with_identical_query_results(archive: Path, tmp_path: Path) -> None:
    extract(archive, tmp_path)
    database, chunk_version = FILES[archive.parent.name]
    assert max(chunk_versions(tmp_path)) == chunk_version  # before the nodes start, because they compact by themselves
    with Processes(tmp_path) as cluster:
        assert recomputed_views(cluster) <= COUNTER_VIEWS | OTHER_CORRECTED_VIEWS.get(archive.parent.name, set())
        check_content(archive.parent, tmp_path / "questions.sql", cluster)
        compact_with_a_fleet(cluster, database)
        check_content(archive.parent, tmp_path / "questions.sql", cluster)
        run = cluster.nodetool("digest")
        assert run.returncode == 0, run.stdout
        groups = len(cluster.loopback.current_members)
        assert [line.split()[2:4] for line in run.stdout.splitlines()[1:]] == [["3", "yes"]] * groups
        assert cluster.nodetool("digest", "--meta").returncode == 0
        assert not cluster.complaints()


@pytest.mark.slow
@pytest.mark.parametrize(
    "archive",
    [*sorted(HERE.glob("*/backup.tar.xz")), *sorted(HERE.glob("*/repository.tar.xz"))],
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_a_backup_of_a_release_restores_in_full(archive: Path, tmp_path: Path) -> None:
    extract(archive, tmp_path)
    with Processes(tmp_path / "cluster", nodes=1) as cluster:
        repository = tmp_path / "repository"
        run = cluster.nodetool("restore", f"--repository={repository}" if repository.exists() else f"{tmp_path}/backup")
        assert run.returncode == 0, run.stderr
        assert "content matches the backup: yes" in run.stdout
        check_content(archive.parent, tmp_path / "questions.sql", cluster, is_restored=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", [path.parent.name for path in sorted(HERE.glob("*/alerts.sql"))])
def test_the_statements_of_a_release_can_be_undone(release: str, tmp_path: Path) -> None:
    """The sample's last four statements were run with an `undo_retention_ms` of fifty years."""
    extract(HERE / release / "data.tar.xz", tmp_path)
    with Processes(tmp_path) as cluster:
        totals = "SELECT count(*), sum(liters), sum(fat) FROM tanks"
        assert rows_of(cluster, totals) == [["4", "100.0", "11.5"]]
        rows_of(cluster, "UNDO 20; UNDO 19; UNDO 18; UNDO 17")  # DROP USER, DROP TABLE, UPDATE and DELETE
        assert rows_of(cluster, totals, "gina") == [["6", "210.0", "24.75"]]
        assert rows_of(cluster, "SELECT vat, ph FROM vats ORDER BY 1") == [["v1", "6.5"], ["v2", "6.75"]]
        assert cluster.nodetool("digest").returncode == 0
        assert not cluster.complaints()
