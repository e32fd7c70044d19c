"""Two simulated clusters on one network, and a mirror that runs on a machine of its own."""

import asyncio
from contextlib import asynccontextmanager
from copy import deepcopy
from functools import partial

from raftq import AsyncClient
from raftq.copies.standby.standby_mirror import StandbyMirror
from raftq.sim.environment.hardware import Hardware
from raftq.sim.operators import recovery_runbooks
from support.server_world import CLIENT_PORT, SHORT_LOGS, ServerCluster

HOUR = 3_600


class Site(ServerCluster):
    """Another cluster beside `world`."""

    def __init__(self, world, names, *, seed, groups, tuning):
        vars(self).update(vars(world), names=names, groups=groups, tuning=tuning, nodes={})
        self.machines = {each: Hardware(self.loop, self.fabric, each, seed=seed) for each in names}
        self.start()


class Sites:
    """The clusters `east` and `west`. Use as a context manager."""

    def __init__(self, *, nodes=1, seed=1, groups=(2, 3), tuning=SHORT_LOGS, **config):
        east, west = ([f"{side}{at}" for at in range(1, nodes + 1)] for side in "ew")
        self.east = ServerCluster(*east, seed=seed, groups=groups[0], tuning=tuning, **config)
        self.west = Site(self.east, west, seed=seed, groups=groups[1], tuning=tuning)
        self.machine = Hardware(self.east.loop, self.east.fabric, "mirror", seed=seed)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.east.__exit__(*error)
        assert self.east.failures == []

    def client(self, site, outside=None, **options):
        url = ",".join(f"{name}:{CLIENT_PORT}" for name in site.names)
        return AsyncClient(url, outside=outside or self.east.client_environment, **options)

    def run(self, scenario, site=None):
        """The result of `scenario(east, west)` with a client of each, or of `scenario(client)` on one site."""

        async def whole():
            async with self.client(site or self.east) as first:
                if site:
                    return await scenario(first)
                async with self.client(self.west) as second:
                    return await scenario(first, second)

        task = self.east.client_process.spawn(whole())
        self.east.until(task.done, 600)
        return task.result()

    def start_mirror(self, patterns="*"):
        """It runs until `self.machine.kill()`."""
        process, outside = self.machine.start()

        async def follow():
            async with self.client(self.east, outside) as a, self.client(self.west, outside) as b:
                await StandbyMirror(a, b, patterns).run()

        return process.spawn(follow())


async def sync(source, target, patterns="*", target_queue=None):
    mirror = StandbyMirror(source, target, patterns, target_queue)
    await mirror.run(once=True)
    return mirror.progress


@asynccontextmanager
async def following(source, target, patterns="*"):
    """Yields the mirror, whose `caught_up()` waits until it has all that happened before."""
    mirror = StandbyMirror(source, target, patterns)
    mirror.task, progress = asyncio.ensure_future(mirror.run()), mirror.progress

    async def caught_up():
        for _ in range(2):  # The second time for queues that were deleted.
            since = progress.now()
            await asyncio.sleep(0.3)
            cuts = lambda: [progress.queues[name].cut_at or 0 for name in progress.followed]  # noqa: E731
            while min(cuts(), default=0) <= since:
                assert not mirror.task.done(), mirror.task.result()
                await asyncio.sleep(0.05)

    mirror.caught_up = caught_up
    try:
        yield mirror
    finally:
        mirror.task.cancel()
        await asyncio.gather(mirror.task, return_exceptions=True)


async def states(client):
    return {each["name"]: each["state"] for each in await client.cluster.standbys()}


def numbered(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


def roll_back(sites, before, between):
    """The primary starts again with its disk of the time between the two scenarios."""
    east = sites.east
    sites.run(before)
    east.kill("e1")
    disk = east.machines["e1"].disk
    earlier = deepcopy(disk._names)
    east.start()
    sites.run(between)
    east.kill("e1")
    disk._names, disk._durable_names = earlier, dict(earlier)
    east.start()


def recover_whole(sites):
    """The primary's only node is recovered with its metadata, which gives the cluster a new id."""
    sites.east.kill("e1")
    recover = partial(recovery_runbooks.recover_groups, groups=[0], rejoins=False)
    sites.run(lambda _: recovery_runbooks.offline(sites.east.machines["e1"], recover), sites.west)
    sites.east.start()
