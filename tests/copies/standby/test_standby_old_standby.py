"""A standby that may run the last release keeps its primary from taking the newest feature level."""

import asyncio

import pytest
from support.standby_world import SHORT_LOGS, Site, Sites, following, states, sync

from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.errors import ProtocolError


@pytest.fixture
def sites():
    with Sites(groups=(1, 1)) as sites:
        yield sites


def held_site(sites, name):
    """A node that supports only the last release's level."""
    sites.east.config = {"max_feature_level": LOWEST_LIVE_LEVEL}  # The next site takes it.
    return Site(sites.east, [name], seed=len(name), groups=1, tuning=SHORT_LOGS)


def record_notices(monkeypatch, refusal=None):
    call, times = ClusterRequests.call, []

    async def recording(cluster, request, *rest):
        if request["do"] == ops.NOTE_OLD_STANDBY.name:
            times.append(asyncio.get_running_loop().time())
            if refusal:
                raise refusal
        return await call(cluster, request, *rest)

    monkeypatch.setattr(ClusterRequests, "call", recording)
    return times


async def copy_once(east, west):
    await east.create_queue("q")
    await sync(east, west)
    assert await states(west) == {"q": "standby"}


def test_the_primary_learns_of_an_old_standby_even_from_a_single_copy(sites):
    async def scenario(east, west):
        await copy_once(east, west)
        return (await east.status())["next_level"]["last_met"]

    sites.west = held_site(sites, "old")
    sites.east = held_site(sites, "primary")
    assert "a standby site of 0.9.0" in sites.run(scenario)


def test_the_notice_is_repeated_also_while_the_standby_is_down(sites, monkeypatch):
    times = record_notices(monkeypatch)

    async def create(east, _):
        await east.create_queue("q")

    sites.west = held_site(sites, "old")
    sites.run(create)
    mirror = sites.start_mirror()
    sites.east.run(65)
    assert len(times) == 2
    assert times[1] - times[0] == pytest.approx(60, abs=1)
    sites.west.kill("old")
    sites.east.run(100)
    assert len(times) == 3
    assert not mirror.done()
    sites.machine.kill()


def test_a_current_standby_holds_nothing(sites, monkeypatch):
    times = record_notices(monkeypatch)
    sites.run(copy_once)
    assert times == []


def test_a_primary_of_the_last_release_may_refuse_the_notice(sites, monkeypatch):
    times = record_notices(monkeypatch, ProtocolError(reason="unknown_operation"))

    async def scenario(east, west):
        await east.create_queue("q")
        async with following(east, west) as mirror:
            await asyncio.sleep(65)
            await east.send("q", b"later")
            await mirror.caught_up()

    sites.west = held_site(sites, "old")
    sites.run(scenario)
    assert len(times) == 2
