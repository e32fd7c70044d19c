"""Log archives of the simulated cluster, kept in memory."""

from contextlib import contextmanager
from functools import partial

from server_world import CLIENT_PORT

from raftq.archive.archiver import Archiver
from raftq.archive.repository import ArchiveRepository
from raftq.archive.rounds import Options
from raftq.archive.writer import Sizes
from raftq.errors import RaftqError
from raftq.past.cluster import Cluster

SMALL_FILES = Sizes(interval_entries=40, chunk_bytes=16_000, merge_bytes=8_000)


def connector(world, login=""):
    url = f"raftq://{login}" + ",".join(f"{name}:{CLIENT_PORT}" for name in world.names)
    return partial(Cluster, url, outside=world.client_environment)


def archiver(world, store, *, login="", process=("a", 1), sizes=SMALL_FILES, **options):
    warnings = []
    job = Archiver(
        connector(world, login),
        store,
        Options(sizes=sizes, **options),
        clock=world.client_environment.clock,
        process=process,
        warn=warnings.append,
    )
    job.warnings = warnings
    return job


def finish(world, work):
    async def caught():
        try:
            return await work
        except (RaftqError, OSError) as error:
            return error

    task = world.client_process.spawn(caught())
    world.until(task.done, 600)
    if isinstance(task.result(), Exception):
        raise task.result()
    return task.result()


def archive(world, store, **options):
    job = archiver(world, store, **options)
    finish(world, job.run())
    return job


@contextmanager
def following(world, store, **options):
    job = archiver(world, store, follow=True, **options)
    task = world.client_process.spawn(job.run())
    try:
        catch_up(world, job)
        yield job
    finally:
        task.cancel()
        world.until(task.done, 60)


def catch_up(world, job):
    # `until` is a log time, which follows the nodes' clocks, and they can be ahead of the client's.
    now = max(machine.clock.wall() for machine in world.machines.values())
    world.until(lambda: job.stats.until > now, 120)


def work(world, count, name="jobs", size=100, **config):
    """Send, receive and acknowledge single messages."""

    async def scenario(client):
        if config:
            await client.create_queue(name, **config)
        for _ in range(count):
            await client.send(name, b"".join(b"%x" % pow(3, n, 65_521) for n in range(size // 4)))
            await client.ack(await client.receive(name, wait=5))

    world.carry_out(scenario)
    world.run(0.1)  # The end of the client's session is an entry too.


def intervals(store, group):
    repository = ArchiveRepository(store)
    head = repository.head()
    numbers = range(head.groups[group].first, head.groups[group].current.number + 1)
    return [repository.interval(head, group, number) for number in numbers]
