"""An outage of raftq itself is a finding, and an idle queue is none. None of this starts Spark."""

import asyncio
from contextlib import suppress

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

import numpy as np
from spark_incident_site import SLO, played

from raftq.base.limits import SECOND
from raftq.errors import RaftqError
from raftq.spark.analysis.outages import blocked_sends

START = 100
STOP = START + 5 * SLO


def findings_of(play, tmp_path, *, pause=4, is_idle=lambda _: False, **options):
    """One sender waits for each of its sends, so an outage leaves neither a burst nor a late message."""

    def whole(site):
        async def send(client, _machine):
            while True:
                if not is_idle(site.now):
                    with suppress(RaftqError):
                        await client.send("quiet", b"x")
                        await client.ack(await client.receive("quiet"))
                await asyncio.sleep(pause)

        site.queue("quiet", **options)
        site.spawn(send)
        site.run_until(START)
        play(site)

    _, report = played(whole, tmp_path, until=STOP + 40, has_healthy_queue=False)
    assert report.queues[0].totals.late == 0
    return report.findings


def freeze(site):
    site.world.machines["n1"].pause()
    site.run_until(STOP)
    site.world.machines["n1"].resume()


def restart(site):
    site.world.kill("n1")
    site.run_until(STOP)
    site.world.start("n1")


@pytest.mark.parametrize("pause", [3, 41])
@pytest.mark.parametrize(("fault", "cause"), [(freeze, "stalled"), (restart, "cluster_down")])
def test_an_outage_that_only_blocks_a_sender_is_a_finding(tmp_path, fault, cause, pause):
    [finding] = findings_of(fault, tmp_path, pause=pause, max_messages=1_000)
    assert (finding.kind, finding.causes) == ("outage", [cause])
    # The first sends time out. Only steady traffic shows that the outage began with them.
    assert (STOP - START if pause < SLO else SLO) <= finding.stop - finding.start < STOP - START + pause + 5
    assert finding.facts.breakdown.baseline.stop <= finding.start


@pytest.mark.parametrize("play", [lambda _: None, restart], ids=["idle", "restarted meanwhile"])
def test_an_idle_queue_is_no_finding(tmp_path, play):
    assert findings_of(play, tmp_path, pause=1, is_idle=lambda now: 90 < now < STOP + 25) == []


def test_a_restart_that_interrupts_senders_who_give_up_at_once_is_a_finding(tmp_path):
    [finding] = findings_of(restart, tmp_path, pause=1, is_idle=lambda now: 99 < now < STOP + 2)
    assert (finding.kind, finding.causes) == ("outage", ["cluster_down"])


@pytest.mark.parametrize(
    "ages",
    [
        pytest.param([[0], [0], [3600], [0], [0]], id="one old message"),
        pytest.param([[3600], [0], [0], [0], [0]], id="the first"),
        pytest.param([[0], [0], [0], [35], [0]], id="as old as an earlier silence"),
        pytest.param([[15, 8, 0]] * 5, id="a poller that forwards what has happened"),
    ],
)
def test_timestamps_that_the_sender_chose_show_no_outage(tmp_path, ages):
    def play(site):
        async def send(client, machine):
            for burst in ages:
                for age in burst:
                    sent_at = machine.clock.wall() / SECOND - age
                    await client.send("events", b"x", timestamp=sent_at)
                    await client.ack(await client.receive("events"))
                await asyncio.sleep(20)

        site.queue("events", partitions=1)
        site.queue("other")
        site.call("send", "other", b"x", delay=1_000)
        site.run_until(20)
        site.spawn(send)

    _, report = played(play, tmp_path, until=140, has_healthy_queue=False)
    assert report.balance[0].acknowledged == sum(map(len, ages))
    assert report.findings == []


def test_a_sender_that_waits_for_room_shows_no_outage(tmp_path):
    async def fill(client, _machine):
        for _ in range(3):
            await client.send("small", b"x")

    async def drain(client, _machine):
        await asyncio.sleep(2 * SLO)
        await client.purge_queue("small")

    def play(site):
        site.queue("small", partitions=1, max_messages=2)
        site.spawn(fill)
        site.spawn(drain)

    _, report = played(play, tmp_path, until=40, has_healthy_queue=False)
    assert report.balance[0].stored == 3
    assert not {"stalled", "cluster_down"} & {c for each in report.findings for c in each.causes}


@pytest.mark.parametrize(
    ("lags", "producers", "blocked"),
    [
        pytest.param([0, 0, 40, 0], [1, 1, 1, 1], [(7, 40)], id="a blocked send"),
        pytest.param([-9, -9, 31, -9], [1, 1, 1, 1], [(7, 40)], id="and a fast clock"),
        pytest.param([0, 40, 0, 40], [1, 2, 1, 2], [], id="one slow clock"),
        pytest.param([0, 0, 40, 40], [1, 1, 1, 1], [], id="a clock that is set back"),
        pytest.param([40, 40, 0, 0], [1, 1, 1, 1], [], id="a clock that is set forward"),
    ],
)
def test_a_wrong_clock_is_no_blocked_send(lags, producers, blocked):
    stored_at = np.arange(0, 240, 60) * SECOND
    columns = [stored_at - np.array(lags) * SECOND, producers, [7] * 4]
    headers = np.rec.fromarrays(columns, names="max_time,producer,queue")
    found = blocked_sends(headers, stored_at, stored_at)
    assert [(queue, waited // SECOND) for queue, _, _, waited in found] == blocked
