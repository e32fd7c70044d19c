"""Log archives of the simulated cluster, kept in memory."""

import math
from contextlib import contextmanager
from functools import partial

from raftq.archive.archiver import Archiver, ArchiverProcess
from raftq.archive.chain import read_chain
from raftq.archive.group_writer import IntervalSizes
from raftq.archive.journal import JournalPace
from raftq.archive.repository import ArchiveRepository
from raftq.archive.rounds import ArchiverOptions
from raftq.errors import RaftqError
from raftq.past.cluster import Cluster
from raftq.sim.backups.copy_sites import MemoryStore
from support.server_world import CLIENT_PORT

SMALL_FILES = IntervalSizes(interval_entries=40, chunk_bytes=16_000, merge_bytes=8_000)
MOSTLY_DRAFTS = JournalPace(spare_records=0, drafts_max=4)


def connector(world, login=""):
    url = f"raftq://{login}" + ",".join(f"{name}:{CLIENT_PORT}" for name in world.names)
    return partial(Cluster, url, outside=world.client_environment)


def archiver(world, store, *, login="", machine="a", sizes=SMALL_FILES, **options):
    options.setdefault("pace", MOSTLY_DRAFTS)
    options.setdefault("begin_again", True)  # All stores in memory have the same name.
    warnings = []
    job = Archiver(
        connector(world, login),
        store,
        ArchiverOptions(sizes=sizes, **options),
        clock=world.client_environment.clock,
        process=ArchiverProcess(pid_namespace=machine, pid=1),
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


def contents(store):
    return read_chain(ArchiveRepository(store)).contents()


def intervals(store, group):
    return contents(store).logs[group].intervals


class DyingStore(MemoryStore):
    """Takes no change after `left` of them, as if the process had been killed."""

    def __init__(self, files=(), left=math.inf):
        super().__init__()
        self.files, self.left = dict(files), left
        self.written, self.deleted = [], []

    def _change(self):
        self.left -= 1
        if self.left < 0:
            raise OSError("killed")

    def write(self, name, data):
        self._change()
        super().write(name, data)
        self.written.append((name, len(data)))

    def delete(self, name):
        self._change()
        if name in self.files:
            self.deleted.append(name)
        super().delete(name)
