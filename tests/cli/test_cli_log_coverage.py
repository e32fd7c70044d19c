"""Missing or duplicated evidence never verifies. `raftq audit` shares these checks."""

import asyncio
import json
import shutil

import pytest
from support.replication import replicated

from raftq.embedded import Cluster


def write(data, nodes, batches):
    async def main():
        async with Cluster(nodes, data=data, groups=1) as cluster, cluster.client() as client:
            await client.create_queue("orders")
            for _ in range(batches):
                await client.send_many("orders", [bytes(1000)] * 200)
            await replicated(data)

    asyncio.run(main())
    return data


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return write(tmp_path_factory.mktemp("coverage"), 3, 10)


@pytest.fixture
def data(written, tmp_path):
    return shutil.copytree(written, tmp_path / "data")


@pytest.fixture
def verify(run):
    def verify(*arguments):
        result = run("log", "verify", *arguments, "--json")
        report = json.loads(result.stdout)
        assert (result.exit_code == 0) == report["sound"] == (report["verdict"] == "passed")
        return report["verdict"], "\n".join(report["missing"] + report["conflicts"])

    return verify


def remove(data, pattern):
    paths = list(data.glob(pattern))
    assert paths
    for path in paths:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.parametrize(
    ("pattern", "finding"),
    [
        ("*/group-1", "group 1: no replica from n1, n2, n3; found 0 of 3 (queues: orders)"),
        ("n[12]/group-1", "found 1 of 3, a minority"),
        ("*/group-0", "the metadata (group 0) cannot be read"),
        ("n[23]", "group 0: no replica from n2, n3"),
        ("n2/*", "group 1: no replica from n2"),
        ("n2/node", "has no file 'node'"),
        ("*/group-1/*", "holds no log segment"),
        ("*/group-1/segment-00000003.log", "segment 2 is sealed, but the next segment is missing"),
        ("*/group-1/s*[2-9].*", "the log is empty, but the group hosts queue orders"),
    ],
)
def test_removed_files_make_the_verdict_incomplete(data, verify, pattern, finding):
    remove(data, pattern)
    verdict, findings = verify(data)
    assert verdict == "incomplete"
    assert finding in findings
    assert verify(data, "--allow-partial") == ("passed", findings)


def test_without_any_replica_nothing_passes(data, verify):
    remove(data, "*/group-*")
    verdict, findings = verify(data, "--allow-partial")
    assert verdict == "incomplete"
    assert "group 1: no replica from n1, n2, n3" in findings


@pytest.mark.parametrize("part", ["", "/group-1"])
def test_a_copy_is_not_a_second_replica(data, verify, part):
    remove(data, f"n2{part}")
    shutil.copytree(data / f"n1{part}", data / f"n2{part}")
    verdict, findings = verify(data)
    assert verdict == "incomplete"
    assert "group 1: no replica from n2" in findings


def test_directory_names_do_not_matter(data, verify):
    (data / "n2").rename(data / "backup")
    assert verify(data, data / "n1") == ("passed", "")


def test_an_emptied_directory_is_a_finding(data, verify):
    remove(data, "n2/*")
    verdict, findings = verify(*sorted(data.iterdir()))
    assert verdict == "incomplete"
    assert "n2 holds no data" in findings


def test_a_single_node_must_have_all_its_own_replicas(data, verify):
    assert verify(data / "n1") == ("passed", "")
    remove(data, "n1/group-1")
    assert verify(data / "n1") == ("incomplete", "group 1: no replica from n1 (queues: orders)")


def test_mixed_clusters_are_named(data, verify, tmp_path):
    verdict, findings = verify(data, write(tmp_path / "other", 1, 0), "--allow-partial")
    assert verdict == "failed"
    assert findings.startswith("mixed clusters: ")


def test_a_restart_seals_the_previous_segment(verify, tmp_path):
    write(tmp_path, 1, 1)
    write(tmp_path, 1, 1)
    assert verify(tmp_path) == ("passed", "")
    max(tmp_path.glob("n1/group-1/segment-*.log")).unlink()
    assert verify(tmp_path)[0] == "incomplete"
