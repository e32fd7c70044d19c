"""A real node that runs out of descriptors or disk space."""

import asyncio
import contextlib
import errno
import logging
import os
import resource

import pytest
from support.waiting import until_async

from raftq import AsyncClient
from raftq.base.env.background_io import AioSync
from raftq.base.env.disk import RealDisk
from raftq.base.env.process import open_file_limit, raise_open_file_limit
from raftq.embedded import Node


def one_node(path):
    return Node("n1", data=path, listen="127.0.0.1:0", members={"n1": "127.0.0.1:0"})


@pytest.fixture
def low_limit():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, before[1]))
    yield 512
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_the_soft_limit_is_raised(low_limit):
    raise_open_file_limit()
    assert open_file_limit() > low_limit


def test_storage_works_when_the_application_takes_every_descriptor(tmp_path, low_limit):
    async def main():
        async with one_node(tmp_path) as node, AsyncClient(node.client_address) as client:
            await client.create_queue("jobs")
            await client.send("jobs", b"first")
            with contextlib.ExitStack() as taken:
                for _ in range(8):
                    with contextlib.suppress(OSError):
                        for _ in range(low_limit):
                            taken.callback(os.close, os.open(os.devnull, os.O_RDONLY))
                    await client.send("jobs", bytes(600_000))
            assert node.not_ready() == []

    asyncio.run(main())


def test_the_ballast_is_deleted_to_start_on_an_exhausted_disk(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "raftq")
    ballast = tmp_path / "raftq.ballast"

    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async def main():
        async with one_node(tmp_path):
            await until_async(lambda: ballast.exists() and "node ready" in caplog.text, seconds=30, every=0.02)
        monkeypatch.setattr(RealDisk, "free_bytes", lambda _: 0)
        monkeypatch.setattr(AioSync, "probe", no_space)
        async with one_node(tmp_path) as node:
            await until_async(lambda: not node.not_ready(), seconds=30, every=0.02)
            assert not ballast.exists()

    asyncio.run(main())
