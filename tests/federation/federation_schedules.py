"""Runs the senders of schedules in a simulated federation."""

import asyncio
import math

from federation_world import take_all

from raftq.base.limits import SECOND
from raftq.worker.recurring import ScheduleSender


def sender(world, host, schedule, cluster="a", **options):
    options["outside"] = world._environment(host)[1]
    is_federated = cluster == "federation"
    url = world.url("home" if is_federated else cluster)
    return ScheduleSender([schedule], url, options, {} if is_federated else None)


def start(world, host, schedule, cluster="a", **options):
    """Send from a process of its own, until it is killed."""

    async def work():
        sending = sender(world, host, schedule, cluster, **options)
        await sending.open()
        await sending.run()

    world._outside_processes(lambda: world._environment(host)[0].spawn(work()))


def kill(world, host):
    world._outside_processes(world._environment(host)[0].kill)


async def run_briefly(world, schedule, cluster="a", seconds=1, **options):
    host = f"brief{len(world.outside)}"
    world._environment(host)
    start(world, host, schedule, cluster, **options)
    await asyncio.sleep(seconds)
    kill(world, host)


def clock(world, host):
    return world._environment(host)[1].clock


def now(world):
    return world.machines["a"].clock.wall() / SECOND


def ticks(period, first, last):
    return list(range(math.ceil(first / period) * period, math.floor(last) + 1, period))


async def stored(client):
    return sorted(message.timestamp for message in await take_all(client))


async def until_phase(world, period, phase):
    """Sleep by the cluster's clock, which drifts by seconds in a day."""
    end = now(world) + (phase - now(world)) % period
    await asyncio.sleep(0.99 * (end - now(world)))
    await asyncio.sleep(end - now(world))
