"""Lists the dead letters of a queue whose deaths no worker has reported, and records the reports.

It needs only `receive` on the queue, also for the dead letters that are in its dead-letter queue.
"""

from collections.abc import AsyncGenerator, Collection
from functools import partial
from typing import Any, NamedTuple

from raftq.base.batch import Batch
from raftq.base.env import ambient
from raftq.base.levels import DEATH_REPORTS
from raftq.base.wire import operations as ops
from raftq.client.administration.queue_admin import decode_letter
from raftq.client.client import BaseClient
from raftq.client.encryption import Open
from raftq.client.internal.control_requests import ControlRequests, router_of
from raftq.client.message import BaseMessage
from raftq.client.results import DeadLetter
from raftq.errors import AccessDenied, ProtocolError

__all__ = ["DeathPage", "DeathReports"]


class DeathPage(NamedTuple):
    """Dead letters that are this client's to report, each with the position at which it died."""

    letters: list[DeadLetter | None]
    """None stands for one whose encryption key this client lacks."""
    request: ops.FindDeaths
    reply: ops.UnreportedDeaths

    @property
    def is_pending(self) -> bool:
        """Whether there are dead letters that another client reports, or that are being forwarded."""
        return self.reply["pending"]


class DeathReports:
    """One reporter of deaths. Its methods raise `RaftqError`, and `pages` needs `is_supported`."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self._client = client
        self._requests = ControlRequests(client)
        self._reporter = int(ambient.random_hex(7), 16) + 1
        self._is_supported = False

    async def is_supported(self) -> bool:
        self._is_supported = self._is_supported or await self._requests.applies(DEATH_REPORTS)
        return self._is_supported

    async def announce(self, message: BaseMessage) -> None:
        """Record that the coming death of a message in flight is reported."""
        if await self.is_supported():
            request = ops.ANNOUNCE_DEATH(
                name=message.queue,
                id=message.source.target.queue_id,
                partition=message.partition,
                offset=message.offset,
            )
            await self._requests.call(request)

    async def pages(self, queue: str) -> AsyncGenerator[DeathPage]:
        """Make one pass over the queue's unreported deaths. Call `record` for each page that is not pending."""
        partitions = {False: 1, True: 0}
        # The queue itself comes first, so that a dead letter that is forwarded meanwhile is not missed.
        for is_forwarded in False, True:
            partition = start = 0
            while partition < partitions[is_forwarded]:
                request = ops.FindDeaths(
                    name=queue, forwarded=is_forwarded, partition=partition, start=start, reporter=self._reporter
                )
                reply = await self._requests.call(ops.UNREPORTED_DEATHS(**request))
                partitions = {False: reply["partitions"], True: reply["forwarded_partitions"]}
                if reply["stop"] > start or reply["pending"]:
                    yield DeathPage(await self._decode(queue, reply), request, reply)
                if reply["stop"] > start:
                    start = reply["stop"]
                else:
                    partition += 1
                    start = 0

    async def _decode(self, queue: str, reply: ops.UnreportedDeaths) -> list[DeadLetter | None]:
        if not reply["letters"]:
            return []
        router = router_of(self._client)
        info = await router.recent_queue(queue, self._client.timeout)
        may_decrypt = router.keyring.may_decrypt(info)
        open_body = await router.keyring.opener(info, self._requests.call) if may_decrypt else None
        open_error = partial(router.keyring.open_error, queue)
        return [
            decode_letter(queue, letter, open_body, open_error) if _can_open(letter, open_body) else None
            for letter in reply["letters"]
        ]

    async def record(self, page: DeathPage, reported: Collection[int], *, keeps_claim: bool = False) -> None:
        """Record the page's letters with these indexes as reported. The others are listed again later."""
        deaths = [[letter["stored_at"], letter["died_at"]] for letter in page.reply["letters"]]
        request = ops.REPORT_DEATHS(
            **page.request,
            id=page.reply["id"],
            stop=page.reply["stop"],
            reported=[each for index, each in enumerate(deaths) if index in reported],
            left=[each for index, each in enumerate(deaths) if index not in reported],
            keeps_claim=keeps_claim,
        )
        await self._requests.call(request)


def _can_open(letter: ops.Letter, open_body: Open | None) -> bool:
    """Return False if only a client with another encryption key can read the dead letter."""
    at = letter["position"]
    try:
        if open_body is not None:
            open_body(*Batch(letter["batch"]).bodies(at, at + 1))
    except AccessDenied:
        return False
    except ProtocolError:  # No client can.
        return True
    return True
