"""An archive names the feature level of its logs, so that only a release that can replay them opens it."""

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from archive_audits import audit
from support.archive_world import archive, catch_up, contents, following, work
from support.server_world import ServerCluster

from raftq.archive import record_format as formats
from raftq.archive.source import Archive
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.errors import Busy, UnsupportedVersion
from raftq.sim.backups.copy_sites import MemoryStore


def test_a_running_archiver_follows_a_rise_which_closes_the_archive_to_the_last_release(monkeypatch):
    with (
        ServerCluster("n1", groups=1, max_feature_level=LOWEST_LIVE_LEVEL) as world,
        following(world, store := MemoryStore()) as job,
    ):
        work(world, 3, partitions=1)
        catch_up(world, job)
        assert contents(store).origin.level == LOWEST_LIVE_LEVEL
        world.kill("n1")
        del world.config["max_feature_level"]
        world.start()
        world.carry_out(lambda client: client.cluster.raise_level(FEATURE_LEVEL))
        work(world, 2)
        catch_up(world, job)
        assert contents(store).origin.level == FEATURE_LEVEL
        with pytest.raises(Busy, match="has had an archive there"):
            archive(world, MemoryStore(), begin_again=False)
    report = audit(store)
    assert (report.verdict, report.messages, report.is_whole) == ("passed", 5, True), report.finding_lines()
    monkeypatch.setattr(formats, "FEATURE_LEVEL", LOWEST_LIVE_LEVEL)
    with pytest.raises(UnsupportedVersion, match=f"needs feature level {FEATURE_LEVEL}"):
        Archive(store)
