"""Release 0.1.0, as real processes, together with the current code."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor

import compat_features
import pytest
from compat_load import check_healthy, levels, restart, under_load, wait_for_level
from compat_processes import CURRENT, WAIT_SECONDS, Nodes, run_script, wait_for

from raftq.base.limits import AUTOMATIC_LEVEL, FEATURE_LEVEL
from raftq.embedded import Cluster

pytestmark = pytest.mark.cluster


def test_the_released_client_works_against_a_current_node(release, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", CURRENT)
        assert str(release) in run_script(release, "compat_features.py", "use", nodes.url)
        assert nodes.status("n1")["feature_level"] == FEATURE_LEVEL


def test_the_current_client_works_against_a_released_node(release, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", release)
        asyncio.run(compat_features.use(nodes.url))
        assert "feature_level" not in nodes.status("n1")


def test_a_running_released_consumer_gets_the_messages_of_new_partitions(release, tmp_path):
    keys = [b"%d" % number for number in range(59)]
    with ThreadPoolExecutor() as pool, Cluster(1, data=tmp_path, groups=3) as cluster, cluster.client() as client:
        client.create_queue("jobs")
        client.send("jobs", b"first")
        consumer = pool.submit(run_script, release, "compat_consumer.py", cluster.url)
        wait_for("the consumer", lambda: client.describe_queue("jobs").settled)
        client.update_queue("jobs", partitions=3)
        assert {each.partition for each in client.send_many("jobs", keys, keys=keys)} == {0, 1, 2}
        consumer.result()
        assert client.describe_queue("jobs").settled == 60


@pytest.mark.soak
def test_a_rolling_upgrade_under_load_loses_nothing_and_then_refuses_the_release(release, tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, release)
        with under_load(nodes.url) as progress:
            progress()
            for name, tree in (("n1", CURRENT), ("n2", CURRENT), ("n1", release), ("n1", CURRENT)):
                restart(nodes, name, tree)
                progress()
            assert levels(nodes, "n1") == levels(nodes, "n2") == {1}
            nodes.stop("n3")
            shutil.copytree(tmp_path / "n3", tmp_path / "backup")
            restart(nodes, "n3", CURRENT)
            progress()
            wait_for_level(nodes, AUTOMATIC_LEVEL)
            progress()
            check_healthy(nodes)

            nodes.stop("n3")
            before = nodes.files("n3")
            assert nodes.start("n3", release).wait(WAIT_SECONDS) == 1
            assert f"needs feature level {AUTOMATIC_LEVEL}; upgrade raftq" in nodes.log("n3")
            assert nodes.files("n3") == before

            # On a level-1 directory the release starts, but gets no connection to its peers.
            shutil.rmtree(tmp_path / "n3")
            (tmp_path / "backup").rename(tmp_path / "n3")
            nodes.start("n3", release)
            wait_for("the refusal", lambda: "upgrade raftq on that node" in nodes.log("n3"))
            progress()
            assert not any(group["leader"] for group in nodes.status("n3")["groups"])
