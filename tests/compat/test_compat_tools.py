"""The client, worker, gateway, backup, mirrors and archiver of the last release, on used clusters.

Each runs against current nodes, and the current ones run against the release's nodes.
"""

import compat_aged
import compat_tools
import pytest
from compat_archive import clusters, log_levels
from compat_load import levels, released_clusters
from compat_processes import LAST_LEVEL, run_script

pytestmark = pytest.mark.cluster


def check_is_used(node):
    """The test would pass for no reason if the tools met only fresh queues."""
    with node.client(timeout=60) as client:
        ids = {each.name: each.id for each in client.list_queues()}
        number = client.describe_queue("used-copied").partitions[0].group
    group = node.server.host.groups[number]
    assert group.log.kept.stored_bytes
    aged = [f"used-{kind}" for kind in compat_aged.KINDS]
    for name in (*aged, *compat_tools.PASSED_OVER):
        [partition] = group.machine.partitions_of(ids[name])
        assert partition.bounds.folded, name
        assert partition.arrival, name


def test_released_tools_work_against_used_current_nodes(release, tmp_path):
    with compat_aged.small_files(), clusters(tmp_path, max_feature_level=LAST_LEVEL) as (east, west):
        compat_tools.fill(east.url, tmp_path)
        check_is_used(east)
        assert str(release) in run_script(release, "compat_tools.py", east.url, west.url, tmp_path, seconds=300)
        assert log_levels(east) == log_levels(west) == {LAST_LEVEL}


def test_current_tools_work_against_used_released_nodes(release, tmp_path):
    with released_clusters(release, tmp_path, ("-c", compat_aged.SMALL_FILES)) as (east, west):
        compat_tools.fill(east.url, tmp_path)
        # Below feature level 10, a schedule is unknown until its first tick.
        compat_tools.use(east.url, west.url, tmp_path, without={"schedules"})
        assert levels(east, "n1") == {LAST_LEVEL}
