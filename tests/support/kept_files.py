"""Ages a simulated cluster until its old messages are in kept files, and loses such files."""

import pytest

from raftq.broker.server.replicas import recover
from raftq.errors import InvalidArgument
from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes
from support.lost_majority import Offline
from support.server_world import SECOND

TUNING = Tuning(
    snapshot_entries=20,
    retention_us=SECOND,
    live_batches=20,
    sizes=Sizes(segment_bytes_first=64 * 1024, segment_bytes_max=64 * 1024),
)
EVENTS = [b"event %03d" % number for number in range(60)]


async def age(client, retain="log"):
    retries = {"delivery_limit": 5, "backoff": None}  # A group that is held at an old level refuses the default ones.
    await client.create_queue("jobs", audit_retention=0, **retries)
    await client.create_queue("events", retain=retain, **retries)
    await client.send("jobs", b"old")
    await client.nack(await client.receive("jobs", wait=5), reject=True)
    for event in EVENTS:
        await client.send("events", event)
        await client.send("jobs", bytes(8_000))
        await client.ack(await client.receive("jobs", wait=5))


async def check_all_is_there(client):
    assert [each.body async for each in client.reader("events", follow=False)] == EVENTS
    await client.redrive("jobs")
    assert [each.body for each in await client.receive("jobs", wait=5)] == [b"old"]


def kept_paths(disk):
    return [path for path in disk.paths() if path.endswith("kept")]


def find(disk, body):
    [path] = [path for path in kept_paths(disk) if body in disk.contents(path)]
    return path, disk.contents(path).index(body)


LOSSES = {
    "file": lambda disk: disk.lose_file(find(disk, EVENTS[0])[0]),
    "end": lambda disk: disk.truncate(*find(disk, EVENTS[0])),
    "manifest": lambda disk: disk.lose_file(max(kept_paths(disk))),
    "all": lambda disk: [disk.lose_file(path) for path in kept_paths(disk)],
}


def accept_loss(world, name, group=1):
    """Returns the number of lost messages."""

    def work(environment):
        identity, reports = recover.examine(environment)
        with pytest.raises(InvalidArgument, match="--accept-loss"):
            recover.check(identity, reports, [group])
        recover.check(identity, reports, [group], accepts_loss=True)
        recover.decide(environment, identity, reports, [group])
        recover.finish(environment)
        return reports[group].losses.messages

    lost = Offline(world, name).run(work)
    world.start(name)
    world.leader(group)
    return lost
