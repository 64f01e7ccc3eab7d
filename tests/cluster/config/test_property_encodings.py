"""Property files and their encoding, read at startup, by LOAD CONFIGURATION and by a local cluster's restart."""

import codecs
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster
from iotdb_cluster.cluster.config import BadConfiguration
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE
from iotdb_cluster.server.arguments import NodeArguments, read_settings
from tests.support.processes import Processes

TEXT = "max_deduplicated_path_num=5000\n# Kühlung… slow_query_threshold=1\n# in C:\\data\\\nwal_dir=/srv/Kühlung\n"
FILES = {
    "UTF-8": TEXT.encode(),
    "UTF-8 with a mark": TEXT.encode("utf-8-sig"),
    "CRLF": TEXT.replace("\n", "\r\n").encode(),
    "CR": TEXT.replace("\n", "\r").encode(),
    "two files joined": b"# first\n" + TEXT.encode("utf-8-sig"),
}


@pytest.mark.parametrize("data", FILES.values(), ids=FILES)
def test_property_file_is_parsed_in_every_supported_encoding(tmp_path: Path, data: bytes) -> None:
    (tmp_path / ENGINE_FILE).write_bytes(data)
    loaded = read_settings(NodeArguments(conf=tmp_path, explicit_home=tmp_path))
    assert loaded.notices == ()
    assert (loaded.settings.query_series_max, loaded.settings.log_directory) == (5000, "/srv/Kühlung")


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (TEXT.encode("utf-16"), 1),
        (b"# first\n# second\n" + "a=1\n".encode("utf-16-le"), 3),
        (TEXT.replace("\n", "\r\n").encode("cp1252"), 2),
        (TEXT.replace("\n", "\r").encode("cp1252"), 2),
    ],
)
def test_another_encoding_fails_with_the_file_and_line(tmp_path: Path, data: bytes, line: int) -> None:
    (tmp_path / ENGINE_FILE).write_bytes(data)
    with pytest.raises(BadConfiguration, match=rf"{ENGINE_FILE}, line {line}: the text is not UTF-8; save it as"):
        read_settings(NodeArguments(conf=tmp_path, explicit_home=tmp_path))


@pytest.mark.slow
def test_node_starts_and_reloads_with_property_files_in_other_encodings(new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=1)
    cluster.loopback.start()
    conf = cluster.member(1).conf
    cluster.kill(1)
    (conf / CLUSTER_FILE).write_text((conf / CLUSTER_FILE).read_text(), encoding="utf-8-sig", newline="\r\n")
    LoopbackCluster(cluster.loopback.directory).configure(None, None, None)  # `iotdb start` reads the files too
    cluster.launch(1)
    cluster.wait()
    with closing(ServerConnection("127.0.0.1", cluster.ports[0])) as connection:
        connection.open("root", "root", "UTC")
        for number, encoding in enumerate(("utf-8-sig", "utf-8"), 5000):
            (conf / ENGINE_FILE).write_text(f"max_deduplicated_path_num={number}\r\n# Kühlung\r\n", encoding=encoding)
            assert connection.execute("LOAD CONFIGURATION") == "changed: max_deduplicated_path_num"
        (conf / ENGINE_FILE).write_bytes(codecs.BOM_UTF16_LE + b"x")
        with pytest.raises(RequestRefused, match=r"^411: .*line 1: the text is not UTF-8"):
            connection.execute("LOAD CONFIGURATION")
