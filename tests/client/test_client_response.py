"""When the task that awaits a `PromptResponse` continues."""

import asyncio
from contextvars import ContextVar

import pytest
import uvloop

from raftq.client.transport.pending_receives import PromptResponse

name = ContextVar("name")


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request):
    return request.param


async def waiting(events):
    response = PromptResponse()

    async def wait():
        name.set("own")
        events.append((await response, name.get()))
        await asyncio.sleep(0)
        return "ended"

    task = asyncio.create_task(wait())
    await asyncio.sleep(0)
    return response, task


@pytest.mark.parametrize("from_task", [False, True])
def test_the_task_continues_at_once_unless_another_one_is_running(run, from_task):
    events = []

    async def main():
        response, task = await waiting(events)

        def respond():
            response.set_result("frame")
            events.append("returned")

        if from_task:
            respond()
        else:
            asyncio.get_running_loop().call_soon(respond)
        return await task

    assert run(main()) == "ended"
    expected = [("frame", "own"), "returned"]
    assert events == (expected[::-1] if from_task else expected)


def test_a_cancelled_task_does_not_continue(run):
    events = []

    async def main():
        response, task = await waiting(events)
        task.cancel()
        await asyncio.wait([task])
        return response.cancelled(), task.cancelled()

    assert run(main()) == (True, True)
    assert events == []
