"""A queue server on pysyncobj: a standalone program that uses the library as its users do.

The benchmark driver in `syncobj.py` starts three of them:

    python syncobj_node.py DIRECTORY PORT OWN_ADDRESS OTHER_ADDRESS...

Clients connect to PORT. Requests and replies are msgpack, each after its size (i32):

    ["put", queue, [body, ...]]    null, when a majority has it
    ["take", queue]                [body, ...]: the batch of one `put`, as soon as there is one
    ["clear"]                      null
    ["leader"]                     its address, or null
"""

import asyncio
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

_HOST: Final = "127.0.0.1"
_POLL_SECONDS: Final = 0.001


class ReplicatedQueues(SyncObj):
    """The replicated state: batches of messages, by queue name."""

    def __init__(self, own: str, others: list[str], directory: str) -> None:
        settings = SyncObjConf(
            journalFile=f"{directory}/journal",
            fullDumpFile=f"{directory}/dump",
            appendEntriesUseBatch=False,  # Else a command waits up to a tenth of a second.
        )
        super().__init__(own, others, settings)
        self._lists: defaultdict[str, deque[list[bytes]]] = defaultdict(deque)

    def is_empty(self, queue: str) -> bool:
        return not self._lists.get(queue)

    @replicated
    def put(self, queue: str, bodies: list[bytes]) -> None:
        self._lists[queue].append(bodies)

    @replicated
    def take(self, queue: str) -> list[bytes]:
        return self._lists[queue].popleft() if self._lists[queue] else []

    @replicated
    def clear(self) -> None:
        self._lists.clear()


async def commit(command: Callable[..., None], *arguments: object) -> Any:
    """Returns a command's result once it is committed. The library calls back on its own thread."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[Any] = loop.create_future()

    def answer(result: object, problem: int) -> None:
        if problem == FAIL_REASON.SUCCESS:
            loop.call_soon_threadsafe(done.set_result, result)
        else:
            error = ConnectionError(f"pysyncobj refused, with its reason {problem}")
            loop.call_soon_threadsafe(done.set_exception, error)

    command(*arguments, callback=answer)
    return await done


async def handle(queues: ReplicatedQueues, name: str, arguments: list[Any]) -> Any:
    if name == "leader":
        leader = queues.getStatus()["leader"]
        return leader and leader.id
    return await commit(getattr(queues, name), *arguments)


async def wait_for_messages(queues: ReplicatedQueues, queue: str, client: asyncio.StreamReader) -> None:
    """Wait until the queue has a batch. Raises: EOFError if the client has gone, which would lose it."""
    while queues.is_empty(queue):
        if client.at_eof():
            raise EOFError
        await asyncio.sleep(_POLL_SECONDS)


async def main(directory: str, port: str, own: str, *others: str) -> None:
    queues = ReplicatedQueues(own, list(others), directory)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                size = int.from_bytes(await reader.readexactly(4))
                name, *arguments = msgspec.msgpack.decode(await reader.readexactly(size))
                if name == "take":
                    await wait_for_messages(queues, arguments[0], reader)
                reply = msgspec.msgpack.encode(await handle(queues, name, arguments))
                writer.write(len(reply).to_bytes(4) + reply)
        except OSError, EOFError:
            writer.close()

    server = await asyncio.start_server(serve, _HOST, int(port), limit=1 << 20)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
