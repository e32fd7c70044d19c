"""What passes between a worker and a real handler process with one slot."""

import asyncio
import os
import signal
from importlib import import_module
from types import SimpleNamespace

import pytest

from raftq.client.message import Target
from raftq.worker.channel import (
    Done,
    Exit,
    HandlerLoaded,
    MessageCopy,
    ProcessChannel,
    RunHandler,
    Setup,
    Started,
    encode,
)
from raftq.worker.handler_process import HandlerProcess, pickled
from raftq.worker.hooks import Hooks

HANDLER = """
import os

def handle(message):
    if message.body == b"crash":
        os._exit(3)
"""
LARGE = bytes(4_000_000)


def job(number, body=b""):
    target = Target("jobs", 1, "default", 2, 3)
    copy = MessageCopy(body, 4, b"key", {"a": "b"}, 5, 6, 7, 8, 9, 10, "east", target)
    return RunHandler(number, copy, "name")


@pytest.mark.parametrize("size", [1, 7, 10_000])
def test_items_arrive_whole_however_they_are_split(size):
    items, received = [job(1), Started(1), Done(1, "failed", 2), Exit()], []
    data, channel = b"".join(map(encode, items)), ProcessChannel(received.append)
    for start in range(0, len(data), size):
        channel.data_received(data[start : start + size])
    assert repr(received) == repr(items)


@pytest.mark.cluster
@pytest.mark.parametrize("last", [b"crash", b"unread", LARGE], ids=["crash", "unread", "large"])
def test_a_job_takes_one_item_each_way_and_has_started_once_read(last, tmp_path, monkeypatch):
    (tmp_path / "channel_handler.py").write_text(HANDLER)
    monkeypatch.syspath_prepend(tmp_path)
    handler = pickled(import_module("channel_handler").handle)

    async def scenario():
        process, items = HandlerProcess(SimpleNamespace(send=len)), asyncio.Queue()
        setup = Setup(handler, 1, {}, False, False, pickled(Hooks()))
        running = asyncio.create_task(process.run(setup, items.put_nowait))
        assert await items.get() == HandlerLoaded()
        for number, body in enumerate([b"", LARGE, b""]):
            process.send(job(number, body))
            assert await items.get() == Done(number, None)
        if last == b"crash":
            process.send(job(3, last))
            assert (await running, items.get_nowait()) == (3, Started(3))
        else:
            os.kill(process.pid, signal.SIGSTOP)
            await asyncio.to_thread(os.waitpid, process.pid, os.WUNTRACED)
            process.send(job(3, last))
            process.kill()
            assert await running == -signal.SIGKILL
        assert items.empty()

    asyncio.run(scenario())
