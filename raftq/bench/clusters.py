"""Starts a broker's nodes for a benchmark's `with` block, and stops them however the block ends."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import TypeVar

from raftq.base.env.loop import loop_factory
from raftq.bench.brokers.driver import Driver

AnyDriver = TypeVar("AnyDriver", bound=Driver)


@asynccontextmanager
async def cluster(
    broker: AnyDriver, directory: Path | None = None, *, secured: bool = False
) -> AsyncIterator[AnyDriver]:
    """Run the broker, with its data in `directory` or a temporary one. `secured` enables what quotas need."""
    async with AsyncExitStack() as stack:
        if directory is None:
            temporary = tempfile.TemporaryDirectory(prefix=f"raftq-{broker.name}-")
            directory = Path(stack.enter_context(temporary))
        broker.singles = 0
        stack.push_async_callback(broker.stop)
        await (broker.start_secured if secured else broker.start)(directory)
        yield broker


@contextmanager
def blocking_cluster(broker: AnyDriver, directory: Path | None = None) -> Iterator[AnyDriver]:
    """As `cluster`, for a caller without a running event loop, such as a Spark driver."""
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        try:
            yield runner.run(stack.enter_async_context(cluster(broker, directory)))
        finally:
            runner.run(stack.aclose())
