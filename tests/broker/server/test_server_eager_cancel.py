"""A handler that waits for several tasks when its node stops."""

import asyncio
import gc

from raftq.broker.server.routing.eager_tasks import EagerTasks


def test_cancelling_a_gather_ends_its_tasks_and_reports_no_error():
    reports, ended = [], []

    async def child():
        try:
            await asyncio.sleep(60)
        finally:
            ended.append(True)

    async def handler():
        await asyncio.gather(child(), child(), return_exceptions=True)

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, report: reports.append(report["message"]))
        tasks = EagerTasks(loop)
        tasks.run(handler())
        await asyncio.sleep(0)
        tasks.cancel()
        for _ in range(5):
            await asyncio.sleep(0)
        gc.collect()
        assert not tasks.running

    asyncio.run(main())
    assert (ended, reports) == ([True, True], [])
