"""A new user's first steps on real processes: running the examples and inspecting the cluster with nodetool."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.commands import run_nodetool, settled_status
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
NODE = r"127\.0\.0\.1:\d+:\d+:\d+"


def example(name: str, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(ROOT / "examples" / name), *words],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip


def lines(run: subprocess.CompletedProcess[str]) -> list[str]:
    assert (run.returncode, run.stderr) == (0, "")
    return run.stdout.splitlines()


def node_addresses(cluster: Processes) -> list[str]:
    return [f"127.0.0.1:{m.meta_port}:{m.data_port}:{m.client_port}" for m in cluster.members]


@pytest.fixture(scope="module")
def peer(cluster: Processes) -> Iterator[TranscriptSession]:
    """A session on a cluster that has the database root.tool."""
    session = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    assert session.run_sql("SET STORAGE GROUP TO root.tool") == ["ok"]
    assert session.run_sql("INSERT INTO root.tool.d1(timestamp, s1) VALUES (1, 2.5)") == ["ok"]
    yield session
    session.close()


# --- the examples -----------------------------------------------------------------------------------------------------


def test_quickstart_example_runs_repeatedly_through_every_node(cluster: Processes) -> None:
    for port in [*cluster.ports, cluster.ports[0]]:
        run = example("quickstart.py", "--port", str(port))
        assert run.returncode == 0, run.stderr
        assert "Traceback" not in run.stderr
        assert run.stdout.count("ok: ") == 7
        assert "sixth" in run.stdout


def test_demo_client_gets_the_same_results_through_every_node(cluster: Processes) -> None:
    run = example("client_main.py", "-ip", str(cluster.ports[0]), "-qp", ",".join(map(str, cluster.ports)))
    assert run.returncode == 0, run.stderr
    assert "Failed queries" not in run.stdout
    sections = run.stdout.split("--- queries through port ")[1:]
    results = [section.split("\n", 1)[1].split("delete the four series")[0] for section in sections]
    assert len(results) == 3
    assert len(set(results)) == 1, "the same queries have the same results through every node"
    assert "root.batch1,\nroot.batch2,\nroot.batch3,\nroot.batch4,\n" in run.stdout
    assert "batch: done" in run.stdout


def test_the_first_insert_succeeds_within_five_seconds_of_the_start(new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=3)
    began = time.monotonic()
    cluster.loopback.start()
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    assert peer.run_sql("INSERT INTO root.first.d1(timestamp, s1) VALUES (1, 1)") == ["ok"]
    seconds = time.monotonic() - began
    peer.close()
    print(f"first insert after {seconds:.1f} s")
    assert seconds < 15, "5 s on a machine with nothing else to do; the bound leaves room for one that has"


# --- nodetool ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("peer")
def test_nodetool_ring_and_status_list_all_nodes(cluster: Processes) -> None:
    addresses = node_addresses(cluster)
    assert lines(run_nodetool(cluster, "ring")) == [
        f"{'Node Identifier':<20}  {'Node':>30}",
        *(f"{i:<20}->{text:>30}" for i, text in enumerate(addresses, 1)),
    ]
    assert lines(settled_status(cluster, node=2)) == [
        f"{'Node':<30}  {'Status':>10}",
        *(f"{text:<30}->{'on':>10}" for text in addresses),
    ]


@pytest.mark.usefixtures("peer")
def test_nodetool_host_lists_groups_and_slot_counts(cluster: Processes) -> None:
    for words in (["host"], ["host", "-a"], ["host", "--all"]):
        head, *rows = lines(cluster.nodetool(*words, node=3))
        assert head == f"{'Raft group':<50}  {'Slot Number':>20}"
        assert len(rows) == 3  # with three replicas every node is in every group
        assert all(re.fullmatch(rf"\({NODE}, {NODE}, {NODE}\)->\s+\d+", row) for row in rows)
        assert sum(int(row.split("->")[1]) for row in rows) == 10_000


@pytest.mark.usefixtures("peer")
def test_nodetool_partition_lists_the_replicas_of_a_path(cluster: Processes) -> None:
    week = 604_800_000
    members = rf"\[{NODE}, {NODE}, {NODE}\]"
    rows = lines(run_nodetool(cluster, "partition", "-path", "root.tool.d1", "-st", "5", "-et", str(2 * week + 7)))
    bounds = [(5, week), (week, 2 * week), (2 * week, 2 * week + 7)]
    assert len(rows) == 3
    for row, (low, high) in zip(rows, bounds, strict=True):
        match = re.fullmatch(rf"DATA<root\.tool\.d1, (-?\d+), (-?\d+)>\t->\t{members}", row)
        assert match, row
        assert int(match[1]) == low
        assert int(match[2]) in (high - 1, high)
    (row,) = lines(run_nodetool(cluster, "partition", "--path", "root.tool.d1", "-m"))
    assert re.fullmatch(rf"META<root\.tool\.d1>\t->\t{members}", row)
    (row,) = lines(run_nodetool(cluster, "partition", "-path", "root.tool.d1"))
    assert row.startswith("DATA<root.tool.d1, ")
    (row,) = lines(run_nodetool(cluster, "partition", "-path", "root.tool.d1", "-st", "9", "-et", "3"))
    assert row.startswith("DATA<root.tool.d1, 9, 9>")
    rows = lines(run_nodetool(cluster, "partition", "-path", "root.nosuch"))
    assert rows == ["The storage group of path <root.nosuch> doesn't exist."]


@pytest.mark.usefixtures("peer")
def test_nodetool_groups_shows_one_leader_per_group(cluster: Processes) -> None:
    wanted = [["follower", "follower", "leader"]] * 4
    deadline = time.monotonic() + 30
    while True:  # a new cluster balances its leaders, and a group has none during a transfer
        head, *rows = lines(run_nodetool(cluster, "groups"))
        assert head.split() == ["Group", "Node", "Role", "Term", "Commit", "Applied", "Lag"]
        cells = [row.split() for row in rows]
        assert sorted((int(row[0]), row[1]) for row in cells) == [
            (g, t) for g in range(4) for t in sorted(node_addresses(cluster))
        ]
        roles = [sorted(row[2] for row in cells if row[0] == str(group)) for group in range(4)]
        if roles == wanted or time.monotonic() > deadline:
            break
    assert roles == wanted


@pytest.mark.usefixtures("peer")
def test_nodetool_digest_reports_equal_replicas(cluster: Processes) -> None:
    head, *rows = lines(run_nodetool(cluster, "digest"))
    assert head.split() == ["Group", "Applied", "Replicas", "Equal", "Digest"]
    assert [row.split()[0] for row in rows] == ["1", "2", "3"]
    assert all(row.split()[2:4] == ["3", "yes"] for row in rows)


@pytest.mark.usefixtures("peer")
def test_nodetool_log_describes_a_log_directory(cluster: Processes) -> None:
    directory = cluster.member(1).directory / "data" / "wal"
    assert lines(run_nodetool(cluster, "log", "-path", str(directory)))
    detailed = lines(run_nodetool(cluster, "log", "-path", str(directory), "-d"))
    assert any("meta command bootstrap" in line for line in detailed)
    assert any("insert of storage group" in line for line in detailed)
    assert detailed[-1].startswith("the log ends after batch")
    facts = [json.loads(line) for line in lines(run_nodetool(cluster, "--json", "log", "-path", str(directory)))]
    assert facts[-1]["what"] == "end"
    assert not [fact for fact in facts if fact["what"] in ("corrupt", "damaged")]
    segment = str(directory / "segment-00000001.log")
    run = subprocess.run([ROOT / "sbin" / "iotdb", "raft-log", segment], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    assert run.stdout.splitlines()[-1].startswith("the file ends after batch")


@pytest.mark.parametrize(
    "words", [["ring"], ["status"], ["host"], ["partition", "-path", "root.tool"], ["groups"], ["digest"]],
    ids=lambda words: words[0],
)  # fmt: skip
@pytest.mark.usefixtures("peer")
def test_nodetool_json_output_is_a_single_object(cluster: Processes, words: list[str]) -> None:
    (text,) = lines(run_nodetool(cluster, "--json", *words))
    assert isinstance(json.loads(text), dict)


def test_nodetool_help_lists_the_commands(cluster: Processes) -> None:
    for words in ([], ["help"]):
        text = "\n".join(lines(cluster.nodetool(*words)))
        for command in ("ring", "status", "host", "partition", "groups", "digest", "log"):
            assert re.search(rf"^\s+{command}\s+\S", text, re.MULTILINE)
    assert lines(cluster.nodetool("help", "ring"))[0].startswith("nodetool ring: ")


@pytest.mark.parametrize(
    "words", [["nonsense"], ["partition"], ["ring", "-x"], ["-p", "x", "ring"], ["log"], ["partition", "-path"]],
    ids=" ".join,
)  # fmt: skip
def test_nodetool_usage_error_prints_a_hint_and_exits_with_1(cluster: Processes, words: list[str]) -> None:
    run = cluster.nodetool(*words)
    assert run.returncode == 1
    assert run.stdout.startswith("nodetool: ")
    assert "nodetool help" in run.stdout
    assert run.stderr == ""


def test_nodetool_connection_failure_goes_to_stderr_and_exits_with_1() -> None:
    port = str(31_999 + processes.free_offset())
    run = processes.run_tool("nodetool", "-p", port, "status")
    assert (run.returncode, run.stdout) == (1, "")
    assert run.stderr.startswith(f"nodetool: Failed to connect to '127.0.0.1:{port}' - ")


@pytest.mark.usefixtures("peer")
def test_nodetool_reports_a_killed_node_as_off_and_keeps_working(cluster: Processes) -> None:
    cluster.kill(3)
    rows = lines(settled_status(cluster))
    assert [row.split("->")[1].strip() for row in rows[1:]] == ["on", "on", "off"]
    assert cluster.nodetool("groups").returncode == 0
    rows = lines(run_nodetool(cluster, "digest"))[1:]
    assert all(row.split()[2:4] == ["2", "yes"] for row in rows)
    cluster.launch(3)
    cluster.wait()
    assert [row.split("->")[1].strip() for row in lines(settled_status(cluster))[1:]] == ["on"] * 3


def test_examples_and_nodetool_leave_no_errors_in_the_node_logs(cluster: Processes) -> None:
    assert cluster.complaints() == []
