"""Early responses: when they are given, and that they leave after the commit and before the apply."""

import asyncio

import pytest
from support.server_world import ServerCluster, bodies_of

from raftq.base.wire import requests
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.connection_parts import ResponseWriter
from raftq.errors import ConnectionFailed
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.workload import QueueUse, new_queue
from raftq.sim.faults.mutations import planted

LONG = 20_000_000
JOBS = 20


@pytest.fixture
def world(request):
    with ServerCluster(*getattr(request, "param", ())) as world:
        yield world
        assert world.failures == []


class Site:
    """A queue in one group, with a publisher and a worker."""

    def __init__(self, world, *, forwarded=False, partitions=1, **config):
        self.world = world
        self.queue = world.connect().create("q", partitions=partitions, **config)
        self.number = self.queue["partitions"][0]["group"]
        self.leader = world.leader(self.number)
        self.others = [name for name in world.names if name != self.leader]
        self.group = world.group(self.leader, self.number)
        self.predictor = self.group.applier.predictor
        self.publisher = world.connect(self.leader)
        self.worker = world.connect(self.others[0] if forwarded else self.leader)
        self.session = self.worker.open_session(self.number)
        self.worker.receive(self.session, self.queue)

    def wait(self):
        heard = self.worker.ask_receive(self.session, self.queue, wait_us=LONG, max_messages=1)
        self.world.run(0.02)
        return heard

    def publish(self, **options):
        return self.publisher.ask_publish(self.queue, [b"job"], producer=7, **options)


@pytest.mark.parametrize("world", [("n1",), ("n1", "n2", "n3")], indirect=True, ids=len)
def test_a_delivery_is_written_before_its_entry_is_applied(world, monkeypatch):
    site, events = Site(world), []
    heard = site.wait()
    write, apply_all = ResponseWriter.write, QueueMachine.apply_all

    def writing(writer, *vectors):
        if b"job" in b"".join(vectors):
            events.append(("written", site.group.raft.commit_index - site.group.applied_index))
        write(writer, *vectors)

    def applying(machine, meta, commands):
        if machine is site.group.machine:
            events.append("applied")
        return apply_all(machine, meta, commands)

    monkeypatch.setattr(ResponseWriter, "write", writing)
    monkeypatch.setattr(QueueMachine, "apply_all", applying)
    site.publish()
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]
    assert events == [("written", 1), "applied"]


def test_a_forwarded_receive_is_answered_early(world):
    site = Site(world, forwarded=True)
    heard = site.wait()
    site.publish()
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]
    assert site.predictor.answered == 1


@pytest.mark.parametrize("action", ["purge_queue", "redrive"])
def test_a_finished_purge_or_redrive_does_not_end_early_responses(world, action):
    site = Site(world, priorities=3)
    world.carry_out(lambda client: getattr(client, action)("q"))
    heard = site.wait()
    site.publish()
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]
    assert site.predictor.answered == 1


def test_a_lone_publish_is_answered_early(world):
    site = Site(world)
    for offset in range(3):
        _, body = site.publisher.reply(site.publish(sequence=offset))
        assert requests.decode_published(body).base_offset == offset
    assert site.predictor.answered == 3


@pytest.mark.parametrize("is_waiting", [True, False], ids=["delivery", "publish"])
def test_nothing_leaves_without_a_commit(world, is_waiting):
    site = Site(world)
    heard = [site.wait()] if is_waiting else []
    world.isolate(site.leader)
    heard.append(site.publish())
    world.run(0.05)
    assert site.predictor.prediction is not None
    assert not any(heard)
    for each in heard:
        with pytest.raises(ConnectionFailed) as raised:
            site.worker.reply(each)
        assert raised.value.outcome == "unknown"
    assert (site.predictor.prediction, site.predictor.answered) == (None, 0)


def test_a_cancelled_receive_is_told_what_it_got(world):
    site = Site(world)
    heard = site.wait()
    site.publish()
    world.until(lambda: site.predictor.prediction is not None)
    for response in site.predictor.prediction.responses:
        response.request.cancel()
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]


def test_a_queue_with_other_options_is_answered_after_applying(world):
    site = Site(world, ordering="key")
    heard = site.wait()
    site.publish()
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]
    assert site.predictor.answered == 0


@pytest.mark.parametrize(("partitions", "workers"), [(1, 1), (1, 5), (6, 20)])
@pytest.mark.parametrize("priorities", [1, 3])
def test_jobs_for_waiting_workers_are_answered_early(partitions, workers, priorities):
    with ServerCluster(groups=1) as world:
        site = Site(world, partitions=partitions, priorities=priorities)
        handled = []

        async def work(client):
            async with client.consumer("q", prefetch=1) as consumer:
                async for message in consumer:
                    handled.append(message.body)
                    await message.ack()

        async def scenario(client):
            tasks = [asyncio.create_task(work(client)) for _ in range(workers)]
            await asyncio.sleep(1)
            for number in range(JOBS):
                await client.send("q", b"job", priority=number % priorities)
                await asyncio.sleep(0.01)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

        world.carry_out(scenario)
        assert handled == [b"job"] * JOBS
        assert (site.predictor.answered, site.predictor.mismatches) == (JOBS, 0)


def test_a_queue_with_the_default_options_of_tasks_is_answered_early(world):
    site = Site(world, **new_queue(Settings(), "q", QueueUse()))
    heard = site.wait()
    site.publish(priority=1)
    assert bodies_of(site.worker.delivered(heard)) == [b"job"]
    assert (site.predictor.answered, site.predictor.mismatches) == (1, 0)


def test_a_backlog_is_answered_early(world):
    site = Site(world)
    site.publisher.publish(site.queue, [b"%d" % each for each in range(JOBS)])

    async def scenario(client):
        async with client.consumer("q", prefetch=1) as consumer:
            for each in range(JOBS):
                message = await anext(consumer)
                assert message.body == b"%d" % each
                await message.ack()

    world.carry_out(scenario)
    # A delivery that follows an unapplied entry, such as a tick, is not predicted.
    assert site.predictor.answered in {JOBS - 1, JOBS}
    assert site.predictor.mismatches == 0


def test_a_wrong_response_is_reported_and_ends_the_predictions(world, caplog):
    site = Site(world)
    site.publisher.publish(site.queue, [b"a", b"b", b"c"])

    def receive():
        return site.worker.receive(site.session, site.queue, max_messages=1)

    site.worker.settle(site.session, site.queue, receive(), requests.NACK)
    with planted("prediction_skips_requeued"):
        assert bodies_of(receive()) == [b"b"]
    assert (site.predictor.answered, site.predictor.mismatches) == (2, 1)
    assert "an early response was wrong" in caplog.text
    assert bodies_of(receive()) == [b"b"]
    assert site.predictor.answered == 2
    world.until(lambda: world.digests_agree(site.number))
