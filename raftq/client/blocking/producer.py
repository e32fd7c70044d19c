"""The blocking producer, which `Client.producer` returns. It wraps a `Producer` on the client's thread."""

from raftq.client.api import FutureReceipt, QueueProducer
from raftq.client.blocking.wrappers import BlockingBlock, BlockingWrapper, blocking, blocking_factory
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import Receipt


class BlockingPendingReceipt(BlockingWrapper[FutureReceipt]):
    """The future receipt of a message submitted to a `BlockingProducer`."""

    def done(self) -> bool:
        """Return whether the send has succeeded or failed."""
        return self._inner.done()

    def result(self) -> Receipt:
        """Wait for the receipt.

        Raises:
            RaftqError: The send failed.
        """

        async def wait() -> Receipt:
            return await self._inner

        return self._inner.result() if self._inner.done() else self._bridge.run(wait())


class BlockingProducer(BlockingBlock[QueueProducer]):
    """The blocking form of `Producer`: `with client.producer("orders") as producer`."""

    send = blocking(Producer.send)
    submit = blocking_factory(Producer.submit, BlockingPendingReceipt)
    send_many = blocking(Producer.send_many)
    flush = blocking(Producer.flush)
