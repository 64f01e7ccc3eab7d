"""Tests how a node derives its usable memory from cgroup limits."""

from pathlib import Path

import pytest

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.server.memory import usable_bytes

SERVICE = "0::/system.slice/iotdb.service\n"


@pytest.mark.parametrize(
    ("groups", "limits"),
    [
        pytest.param(SERVICE, {"system.slice/iotdb.service/memory.max": 64}, id="a service's own"),
        pytest.param(SERVICE, {"system.slice/iotdb.service/memory.high": 64}, id="where it is slowed down"),
        pytest.param(
            SERVICE, {"system.slice/memory.max": 64, "system.slice/iotdb.service/memory.max": 99}, id="of all services"
        ),
        pytest.param("0::/\n", {"memory.max": 64}, id="a container's"),
        pytest.param("0::/../other\n", {"memory.max": 64}, id="outside of the container"),
        pytest.param("", {"memory.max": 64}, id="no list"),
        pytest.param(
            "12:cpu,cpuacct:/x\n7:memory:/docker/5f\n0::/x\n",
            {"memory/docker/5f/memory.limit_in_bytes": 64, "memory/memory.limit_in_bytes": 1 << 40},
            id="version 1",
        ),
    ],
)
def test_usable_memory_is_lowest_cgroup_limit(groups: str, limits: dict[str, int], tmp_path: Path) -> None:
    files = {"proc/self/cgroup": groups, "sys/fs/cgroup/cgroup.controllers": "memory\n"}
    files |= {f"sys/fs/cgroup/{name}": f"{size * MIB}\n" for name, size in limits.items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_bytes(tmp_path) == 64 * MIB


def test_usable_memory_without_cgroup_limit_is_machine_memory(tmp_path: Path) -> None:
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory.max").write_text("max\n")
    assert usable_bytes(tmp_path) > 64 * MIB
