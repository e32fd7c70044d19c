"""The memory limit is found in both versions of control groups."""

import pytest

from raftq.base.env.machine_info import memory_limit

V1 = "memory/{}memory.limit_in_bytes"
STAT = "cache 1\nhierarchical_memory_limit {}\nhierarchical_memsw_limit 2000\n"


@pytest.mark.parametrize(
    ("memberships", "files", "expected"),
    [
        ("0::/", {"memory.max": "536870912\n"}, 536870912),
        ("0::/", {"memory.max": "max\n"}, None),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "700"}, 700),
        ("0::/a/b", {"a/b/memory.max": "600", "a/memory.max": "700"}, 600),
        ("4:cpu,memory:/docker/c\n0::/", {V1.format(""): "900"}, 900),
        ("4:memory:/a", {V1.format("a/"): "800", V1.format(""): "9223372036854771712"}, 800),
        ("4:memory:/", {V1.format(""): "9223372036854771712"}, None),
        ("4:memory:/ecs/t/c", {V1.format(""): "900", "memory/memory.stat": STAT.format(500)}, 500),
        ("4:memory:/", {"memory/memory.stat": STAT.format(9223372036854771712)}, None),
        ("0::/a/b", {"a/b/memory.max": "600", "a/memory.high": "400"}, 400),
        ("0::/a", {"a/memory.max": "600", "a/memory.high": "max"}, 600),
        ("nonsense", {}, None),
    ],
)
def test_the_lowest_limit_counts(tmp_path, memberships, files, expected):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": memberships, **contents}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit(tmp_path) == expected
    hard_limit = memory_limit(tmp_path, hard_only=True)
    for soft_limit in tmp_path.rglob("memory.high"):
        soft_limit.unlink()
    assert hard_limit == memory_limit(tmp_path)


def test_a_system_without_control_groups_has_no_limit(tmp_path):
    assert memory_limit(tmp_path) is None
