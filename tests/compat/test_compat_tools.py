"""The client, worker, gateway, backup, mirrors and archiver of the last two releases, on used clusters.

Each runs against current nodes, and the current ones run against the release's nodes.
"""

import compat_aged
import compat_tools
import pytest
from compat_archive import clusters
from compat_load import levels, released_clusters
from compat_processes import LAST_TWO, LEVELS, run_script, wait_for

from raftq.base.levels import KEPT_FILES
from raftq.base.limits import AUTOMATIC_LEVEL, FEATURE_LEVEL

pytestmark = pytest.mark.cluster

COMMITS = [pytest.param(LAST_TWO[0], marks=pytest.mark.soak), LAST_TWO[1]]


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


@pytest.mark.parametrize("cluster_level", [AUTOMATIC_LEVEL, FEATURE_LEVEL])
@pytest.mark.parametrize("commit", COMMITS)
def test_released_tools_work_against_used_current_nodes(tree_of, commit, cluster_level, tmp_path):
    tree, level = tree_of(commit), LEVELS[commit]
    with (
        compat_aged.small_files(),
        clusters(tmp_path, max_feature_level=cluster_level) as (east, west),
        east.client() as client,
    ):
        wait_for("the current level", lambda: client.status()["feature_level"] == cluster_level)
        compat_tools.fill(east.url, tmp_path, level, folds=True)
        check_is_used(east)
        arguments = (east.url, west.url, tmp_path, level, cluster_level)
        assert str(tree) in run_script(tree, "compat_tools.py", *arguments, seconds=300)
        groups = [*east.server.host.groups.values(), *west.server.host.groups.values()]
        log_levels = {group.machine.level for group in groups}
        if cluster_level == AUTOMATIC_LEVEL:
            assert max(log_levels) <= level, "no log activates a new level without an opt-in"
        else:
            assert log_levels == {cluster_level}


@pytest.mark.parametrize("commit", COMMITS)
def test_current_tools_work_against_used_released_nodes(tree_of, commit, tmp_path):
    level, program = LEVELS[commit], ("-c", compat_aged.SMALL_FILES)
    with released_clusters(tree_of(commit), tmp_path, program) as (east, west):
        compat_tools.fill(east.url, tmp_path, level, folds=KEPT_FILES.at(level))
        compat_tools.use(east.url, west.url, tmp_path, level)
        assert levels(east, "n1") == {level}
