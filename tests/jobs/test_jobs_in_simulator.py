"""The public `Jobs` and its worker run unchanged in a simulated process, and a seed decides all that happens."""

import asyncio

from support.server_world import CLIENT_PORT, ServerCluster

from raftq.jobs import Jobs, current
from raftq.sim.environment.hardware import Hardware
from raftq.sim.environment.sim_threads import simulated_threads


class Application:
    """One process's copy of the application. The old version lacks the task `add`."""

    def __init__(self, world, events, *, is_new=True):
        self.jobs = jobs = Jobs(
            f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in world.names)}",
            queue_options={"backoff": "200ms", "visibility_timeout": 3},
        )

        @jobs.task(name="count", keep_result=True, expires="1h")
        async def count(rows):
            job = current()
            progress = await job.aprogress()
            for row in range(progress.done if progress else 0, rows):
                await asyncio.sleep(0.5)
                events.append((world.loop.now, job.id, row))
                job.report(row + 1)
            if job.attempt == 1:
                raise ValueError("the first attempt fails")
            return rows

        async def add(left, right):
            events.append((world.loop.now, current().id, current().message.delivery_count))
            return left + right

        self.count = count
        self.add = jobs.task(name="add", keep_result=True)(add) if is_new else None


def simulate(seed):
    events = []
    with ServerCluster(seed=seed, groups=2) as world, simulated_threads():
        machine = Hardware(world.loop, world.fabric, "worker", seed=seed)

        async def work(*, is_new):
            await Application(world, events, is_new=is_new).jobs.worker(concurrency=4).serve()

        async def send():
            app = Application(world, events)
            sent = [await app.add.aenqueue(1, 2), await app.count.aenqueue(12)]
            async with app.jobs.flow() as flow:
                flow.add(app.count, 2)
                flow.then(app.add, 3, 4)
            return [await job.aresult(120) for job in [*sent, flow.job]]

        sending = world.client_process.spawn(send())
        machine.start()[0].spawn(work(is_new=False))
        world.until(lambda: len(events) >= 6, 60)
        machine.kill()
        before = len(events)
        world.run(2)
        assert len(events) == before, "a task has outlived its process"
        working = machine.start()[0].spawn(work(is_new=True))
        world.until(sending.done, 120)
        assert sending.result() == [3, 12, 7]
        working.cancel()
        world.until(working.done, 60)
        assert working.cancelled()
        return events, world.loop.callbacks, world.loop.trace.digest()


def test_a_seed_gives_the_same_run_through_a_crash_and_a_deploy():
    first = simulate(1)
    assert simulate(1) == first
    assert simulate(2) != first
