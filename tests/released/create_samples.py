"""Uses a released version to create a sample cluster that contains every kind of stored data.

    git worktree add /tmp/release COMMIT
    .venv/bin/python -m tests.released.create_samples /tmp/release
    git worktree remove /tmp/release

This creates `tests/released/COMMIT/` with `data.tar.xz` (the stopped nodes' directories and the queries) and
`answers.csv` (the results). `test_samples.py` tests every such directory. If a new release stores something new, first
add it to this file and to `questions.sql`. Never regenerate an earlier release's directory, because it represents the
data of that release's users. A wrong result is corrected by hand (d08a80a rounded 2.55 to 2.5, whereas Apache IoTDB
returns 2.6).

The directory of 51cbfc0 was made by another script, which also used the 2.0 client. Its `current.sql` has queries in
the current dialect, with their results in `current.csv` and, for the user `viewer`, in `viewer.csv`. `backup.tar.xz` is
a `nodetool backup` of the same cluster. That of 742e3cc2 also has tables, with queries in `tables.sql` and results
in `tables.csv`. That of 70a8ba32 adds materialized views and retention policies (`views.sql`, `views.csv`), and
`repository.tar.xz`, a snapshot of the same cluster. That of 568a9a51 adds corrected rows, a widened column, a counter's
view and an MQTT rule (`corrections.sql`, `corrections.csv`). That of e0fcb400 adds saved queries, sparse signals, a
site and a link (`saved.sql`, `saved.csv`). That of 2b7c3579 adds grants by tag and files with summaries (`grants.sql`,
and `grants-USER.csv` for two users). That of 2c960d0c adds views over HOLD and of a tolerant counter, a secret, a
renamed tag and a kept MQTT message (`lasting.sql`, `lasting.csv`). That of 790dd7ff adds an alert (`alerts.sql`,
`alerts.csv`), a paused receiver, a backup schedule whose repository is gone, and in the database `dairy` a screen with
its link, grants that users have passed on, and statements that can be undone for fifty years. A new release needs
entries in `READERS` and `FILES` of `test_samples.py`.

A second argument `us` or `ns` creates `us.tar.xz` and `us.csv`, or the same for `ns`: one node with that precision.

The release's own commands run the cluster, in this checkout's environment. Three nodes bootstrap it, a fourth joins and
the second leaves, so the data includes moved slots and a former member. Writes before the schema snapshot are in
checkpoints and chunk files, some of them compacted. Later writes are only in the log.
"""

import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from iotdb.Session import Session
from iotdb.utils.IoTDBConstants import Compressor, TSDataType, TSEncoding
from iotdb.utils.Tablet import Tablet

HERE = Path(__file__).parent
OFFSET = 9_500  # the port offset, which is stored in the data; above those of other tests
CLIENT_PORT, NODETOOL_PORT = 55_560 + OFFSET, 31_999 + OFFSET
LEAVER_META_PORT = 9_005 + OFFSET
PACKED = ["cluster.json", "questions.sql", "node1/data", "node2/removed", "node3/data", "node4/data"]
PACKED_OF_ONE = ["cluster.json", "questions.sql", "node1/data"]
MERGED_S_MAX = 60

WEEK = 604_800_000
IN_2023 = 1_700_000_000_000
IN_2200 = 7_258_118_400_000

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = TSDataType
COLUMNS = [("flag", BOOLEAN), ("whole", INT32), ("long", INT64), ("float", FLOAT), ("double", DOUBLE), ("text", TEXT)]
REGULAR_COLUMNS = [("step", INT64), ("state", INT32), ("decimal", DOUBLE), ("run", BOOLEAN), ("word", TEXT)]
DECLARED_AS = [  # every pair that is legal
    (BOOLEAN, "PLAIN RLE"),
    (INT32, "PLAIN RLE TS_2DIFF GORILLA"),
    (INT64, "PLAIN RLE TS_2DIFF GORILLA"),
    (FLOAT, "PLAIN RLE TS_2DIFF GORILLA GORILLA_V1"),
    (DOUBLE, "PLAIN RLE TS_2DIFF GORILLA GORILLA_V1"),
    (TEXT, "PLAIN"),
]
COMPRESSORS = [Compressor.UNCOMPRESSED, Compressor.SNAPPY, Compressor.GZIP, Compressor.LZ4]

FIRST = """
SET STORAGE GROUP TO root.plant
SET STORAGE GROUP TO root.rounded
SET STORAGE GROUP TO root.fading
SET STORAGE GROUP TO root.dropped.early
CREATE TIMESERIES root.plant.d1.whole(height) WITH DATATYPE=INT32, ENCODING=RLE TAGS(unit=bar) ATTRIBUTES(note='a, b')
CREATE TIMESERIES root.plant.d2.double WITH DATATYPE=DOUBLE, ENCODING=GORILLA TAGS(unit=bar, old=1) ATTRIBUTES(a=1, b=2)
CREATE TIMESERIES root.rounded.d1.one WITH DATATYPE=DOUBLE, ENCODING=TS_2DIFF, MAX_POINT_NUMBER=1
CREATE TIMESERIES root.rounded.d1.two WITH DATATYPE=FLOAT, ENCODING=RLE
ALTER TIMESERIES root.plant.d2.double RENAME old TO older
INSERT INTO root.dropped.early.d1(timestamp, s) VALUES(1, 1)
DELETE STORAGE GROUP root.dropped.early
CREATE USER reader 'secret1'
CREATE USER gone 'secret3'
CREATE ROLE viewer
CREATE ROLE nobody
GRANT ROLE viewer PRIVILEGES 'READ_TIMESERIES', 'INSERT_TIMESERIES' ON root.plant
GRANT USER reader PRIVILEGES 'READ_TIMESERIES', 'INSERT_TIMESERIES' ON root.rounded
GRANT viewer TO reader
"""
BEFORE_THE_SNAPSHOT = """
DELETE FROM root.plant.d1.* WHERE time >= 20000 AND time < 25000
SET TTL TO root.fading 31536000000
CREATE SNAPSHOT FOR SCHEMA
"""
AFTER_THE_SNAPSHOT = """
SET STORAGE GROUP TO root.late
SET STORAGE GROUP TO root.dropped.late
INSERT INTO root.dropped.late.d1(timestamp, s) VALUES(1, 1)
DELETE STORAGE GROUP root.dropped.late
CREATE TIMESERIES root.late.d1.s(sigma) WITH DATATYPE=INT64, ENCODING=TS_2DIFF, COMPRESSOR=LZ4 TAGS(unit=mm)
ALTER TIMESERIES root.late.d1.s UPSERT ALIAS=tau TAGS(unit=cm, new=yes) ATTRIBUTES(note=late)
ALTER TIMESERIES root.plant.d2.double SET unit=psi
ALTER TIMESERIES root.plant.d2.double DROP a
ALTER TIMESERIES root.plant.d2.double ADD TAGS site='K 77'
ALTER TIMESERIES root.plant.d2.double ADD ATTRIBUTES c=3
INSERT INTO root.late.d1(timestamp, s, t) VALUES(1, 1, 'one')
INSERT INTO root.late.d1(timestamp, s) VALUES(1700000000000, 2)
INSERT INTO root.rounded.d1(timestamp, one, two) VALUES(3, 2.55, 2.555)
INSERT INTO root.fading.d1(timestamp, s) VALUES(7258118400001, 2)
DELETE FROM root.plant.d2.float WHERE time >= 100000 AND time < 900000
DELETE FROM root.plant.regular.* WHERE time < 1000000
DELETE TIMESERIES root.plant.d2.flag
SET TTL TO root.late 3000000000000
SET TTL TO root.rounded 3000000000000
UNSET TTL TO root.rounded
ALTER USER reader SET PASSWORD 'secret2'
REVOKE ROLE viewer PRIVILEGES 'INSERT_TIMESERIES' ON root.plant
REVOKE USER reader PRIVILEGES 'INSERT_TIMESERIES' ON root.rounded
GRANT nobody TO reader
REVOKE nobody FROM reader
DROP USER gone
DROP ROLE nobody
SET SYSTEM TO READONLY
SET SYSTEM TO WRITABLE
"""


class Release:
    """Runs the commands of a release's source tree on the cluster in `data`."""

    def __init__(self, tree: Path, data: Path) -> None:
        self.tree = tree
        self.data = data

    def run(self, tool: str, *words: object) -> str:
        """Run a tool and return its output. Exit if it fails."""
        run = subprocess.run(
            [sys.executable, "-m", "iotdb_cluster", tool, *map(str, words)],
            cwd=self.tree, env={**os.environ, "PYTHONPATH": str(self.tree)},
            stdout=subprocess.PIPE, text=True, check=False,
        )  # fmt: skip
        if run.returncode:
            sys.exit(f"{tool} ended with {run.returncode}: {run.stdout}")
        return run.stdout

    def cluster(self, command: str, *words: object) -> None:
        print(self.run(command, *words, "--data", self.data))

    def query(self, *words: object) -> str:
        return self.run("cli", "-p", CLIENT_PORT, "-format", "csv", "-disableISO8601", *words)

    def wait_until_merged(self) -> None:
        end = time.monotonic() + MERGED_S_MAX
        while self.query("-e", "SHOW MERGE").count("\n") > 1:  # more than the header
            if time.monotonic() > end:
                sys.exit(f"files are still being merged after {MERGED_S_MAX} s")
            time.sleep(0.5)


def execute(session: Session, statements: str) -> None:
    for statement in statements.strip().splitlines():
        session.execute_non_query_statement(statement)


def insert(session: Session, device: str, times: Iterable[int]) -> None:
    """Insert values of every type, including extreme and special ones."""
    times = list(times)
    rows = [
        [
            n % 3 == 0,
            [n, -n, 2**31 - 1, -(2**31)][n % 4],
            [n * 10**9, 2**63 - 1, -(2**63)][n % 3],
            [n / 4, 3.4028234663852886e38, -0.0][n % 3],
            [n / 100, math.sqrt(n), -0.0, 1e300, math.inf, math.nan][n % 6],
            ["", "on", "off", "Größe ünïcode 温度", 'with "quotes", and\nlines', f"{n} " * 20][n % 6],
        ]
        for n in range(len(times))
    ]
    session.insert_tablet(Tablet(device, *map(list, zip(*COLUMNS, strict=True)), rows, times))


def insert_regular(session: Session, device: str, count: int) -> None:
    """Insert values that suit each codec, with enough rows for the long forms of pages and statistics."""
    names, types = map(list, zip(*REGULAR_COLUMNS, strict=True))
    for first in range(0, count, 5_000):
        numbers = range(first, min(first + 5_000, count))
        rows = [[7 * n, n // 900 % 5, n % 89 / 4, n // 900 % 2 == 0, f"w{n // 50 % 7}"] for n in numbers]
        session.insert_tablet(Tablet(device, names, types, rows, [n * 1_000 for n in numbers]))


def declare(session: Session) -> None:
    """Create a series for each combination of type and encoding."""
    pairs = [(kind, name) for kind, names in DECLARED_AS for name in names.split()]
    session.create_multi_time_series(
        [f"root.plant.declared.{kind.name.lower()}_{name}" for kind, name in pairs],
        [kind for kind, _ in pairs],
        [TSEncoding[name] for _, name in pairs],
        [COMPRESSORS[n % len(COMPRESSORS)] for n in range(len(pairs))],
    )


def fill_files(session: Session, release: Release) -> None:
    """Write the data for chunk files: several weeks, both compacted and not."""
    for start in (0, -WEEK, 3 * WEEK, IN_2023):
        for device in ("root.plant.d1", "root.plant.d2"):
            insert(session, device, range(start, start + 150_000, 1_000))
    insert_regular(session, "root.plant.regular", 35_000)
    devices = ["root.rounded.d1", "root.rounded.d1", "root.fading.d1", "root.fading.d1"]
    names, types = [["one", "two"], ["one"], ["s"], ["s"]], [[DOUBLE, FLOAT], [DOUBLE], [DOUBLE], [DOUBLE]]
    session.insert_records(devices, [1, 2, 5, IN_2200], names, types, [[1.25, 1.125], [1.75], [1.0], [2.0]])
    execute(session, "FLUSH")
    insert(session, "root.plant.d2", range(500, 150_000, 1_000))
    execute(session, "FULL MERGE")
    release.wait_until_merged()
    insert(session, "root.plant.d2", range(700, 50_000, 1_000))
    insert_regular(session, "root.plant.flushed", 12_000)
    execute(session, BEFORE_THE_SNAPSHOT)


def fill_log(session: Session) -> None:
    """Write the data that stays in the log: late points through every insert call, deletions and schema changes."""
    execute(session, AFTER_THE_SNAPSHOT)
    insert(session, "root.plant.d1", range(500, 100_000, 4_500))
    for n in range(20):
        session.insert_record("root.plant.d1", n * 3_000, ["double", "text"], [DOUBLE, TEXT], [n / 4, f"late {n}"])
    names, types = [["whole"], ["long", "flag"]], [[INT32], [INT64, BOOLEAN]]
    session.insert_records(["root.plant.d2", "root.plant.d1"], [7, 8], names, types, [[70], [80, True]])
    session.insert_str_record("root.late.d1", 5, ["s", "t"], ["5", "text"])


def store(release: Release) -> str:
    """Create, fill and stop the sample cluster, and return its query results."""
    shutil.copy(HERE / "questions.sql", release.data)
    release.cluster("start", 3, "--port-offset", OFFSET)
    try:
        session = Session("127.0.0.1", CLIENT_PORT, "root", "root", zone_id="UTC")
        session.open(False)
        execute(session, FIRST)
        declare(session)
        fill_files(session, release)
        release.cluster("start", "--add")
        release.run("remove", "127.0.0.1", LEAVER_META_PORT, "-c", release.data / "node1" / "conf")
        fill_log(session)
        session.close()
        print(release.run("nodetool", "-p", NODETOOL_PORT, "digest"))
        return release.query("-f", release.data / "questions.sql")
    finally:
        release.cluster("stop")


IN_ANOTHER_UNIT = """
SELECT * FROM root.plant.d1;
SELECT COUNT(*), MIN_TIME(a), MAX_TIME(a) FROM root.plant.d1;
SELECT a FROM root.plant.d1 WHERE time > 2021-01-15T00:00:00.900 LIMIT 5;
SELECT COUNT(a) FROM root.plant.d1 GROUP BY ([2021-01-15T00:00:00, 2021-01-15T06:00:00), 1h);
SELECT * FROM root.fading.d1;
SELECT LAST * FROM root;
SHOW ALL TTL;
"""


def store_in(release: Release, precision: str) -> str:
    """Create a node with precision us or ns and about fifty time partitions, and return its query results."""
    conf = release.data / "node1" / "conf"
    conf.mkdir(parents=True)
    (conf / "iotdb-engine.properties").write_text(f"timestamp_precision={precision}\n")
    (release.data / "questions.sql").write_text(IN_ANOTHER_UNIT)
    release.cluster("start", 1, "--port-offset", OFFSET)
    try:
        session = Session("127.0.0.1", CLIENT_PORT, "root", "root", zone_id="UTC")
        session.open(False)
        begin = 1_610_668_800 * {"us": 10**6, "ns": 10**9}[precision]  # 2021-01-15
        for half in (0, 1):  # in files; in the log
            times = [begin + row * WEEK // 2 for row in range(half, 100, 2)]
            rows = [[float(row), f"row {row}"] for row in range(half, 100, 2)]
            session.insert_tablet(Tablet("root.plant.d1", ["a", "b"], [DOUBLE, TEXT], rows, times))
            session.insert_record("root.fading.d1", begin + half, ["a"], [DOUBLE], [1.0 + half])
            if not half:
                execute(session, "SET TTL TO root.fading 3600000\nFLUSH")
        session.close()
        return release.query("-f", release.data / "questions.sql")
    finally:
        release.cluster("stop")


def pack(data: Path, target: Path, packed: Sequence[str]) -> None:
    """Pack the data into a reproducible sparse archive."""
    holed = data / "holed"
    subprocess.run(["cp", "--recursive", "--parents", "--sparse=always", *packed, holed], cwd=data, check=True)
    owner = ["--owner=0", "--group=0", "--numeric-owner", "--mtime=@0", "--sort=name"]
    command = ["tar", "--create", "--sparse", "--use-compress-program=xz -9e", *owner, "--file", target, *packed]
    subprocess.run(command, cwd=holed, check=True)


def main() -> None:
    tree = Path(sys.argv[1]).resolve()
    command = ["git", "rev-parse", "--short=7", "HEAD"]
    target = HERE / subprocess.run(command, cwd=tree, capture_output=True, text=True, check=True).stdout.strip()
    precision = sys.argv[2] if len(sys.argv) > 2 else None
    if precision is None:
        target.mkdir()
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch)
        release = Release(tree, data)
        results = store(release) if precision is None else store_in(release, precision)
        (target / f"{precision or 'answers'}.csv").write_text(results)
        (data / "holed").mkdir()
        pack(data, target / f"{precision or 'data'}.tar.xz", PACKED if precision is None else PACKED_OF_ONE)


if __name__ == "__main__":
    main()
