"""Says what a flow still needs after a tool has retried some of its jobs, and not the flow itself."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq import AsyncClient
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.limits import MIB, OFFSET_MAX
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.errors import JobNotFound, RaftqError
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.job_messages import JobId, flows_in
from raftq.jobs.calls.job_queues import OwnerLookup
from raftq.jobs.calls.job_summary import WAITING, DeadLetterOrigin
from raftq.jobs.calls.log_names import FLOWS_QUEUE, holds_flows

_LOOKED_UP_MAX: Final = 20
"""Each flow costs several requests, and one retry can reach the jobs of thousands."""
_READ_LETTERS_MAX: Final = 10_000
_READ_BYTES_MAX: Final = 16 * MIB
"""A redrive reads no dead letters itself, and must stay quick however many there are."""

_DEAD: Final = "is dead, and goes on only if it is retried too"
_RUNNING: Final = "goes on once its step has succeeded, but needs a retry if it fails first"
_ENDED: Final = "has ended, so no further step follows"
_UNKNOWN: Final = "needs a retry of its own if it is dead"


class FlowAdvice(NamedTuple):
    """What one flow needs. A sender has written its id, so that needs escaping."""

    flow: str
    need: str
    """It continues a sentence that begins with the flow."""

    @property
    def needs_retry(self) -> bool:
        return self.need == _DEAD

    def __str__(self) -> str:
        return f"the flow {self.flow} {self.need}"


async def flows_of_dead(
    client: AsyncClient,
    origin: DeadLetterOrigin,
    *,
    partition: int | None = None,
    positions: Sequence[tuple[int, int]] | None = None,
) -> dict[str, str]:
    """Return the argument of `advise_on_flows` for a redrive that is yet to happen. It raises no `RaftqError`."""

    def is_chosen(row: MessageStateRange) -> bool:
        return row.state == "dead" and (not origin.reason or row.reason == origin.reason)

    flows: dict[str, str] = {}
    with suppress(RaftqError):
        if not (await client.get_queue(origin.queue)).config.get("dedup_window_us"):
            return flows  # No flow sends to such a queue.
        # A refused request would fill the audit trail.
        user = await client.whoami()
        if origin.subscription != DEFAULT_SUBSCRIPTION or not user.may("receive", origin.queue):
            return flows
        letters = await MessageWalker.open(client, origin.queue)
        if positions is None:
            numbers = range(letters.partitions) if partition is None else [partition]
            ranges = [(number, range(OFFSET_MAX)) for number in numbers]
        else:
            ranges = [(number, range(offset, offset + 1)) for number, offset in positions]
        letters_left, bytes_left = _READ_LETTERS_MAX, _READ_BYTES_MAX
        for number, offsets in ranges:
            async for step in letters.walk(number, offsets, tried="dead", keeps=is_chosen):
                bodies = [each.message.body for each in step.found]
                flows |= dict.fromkeys(flows_in(bodies), origin.queue)
                letters_left -= len(bodies) + step.unreadable
                bytes_left -= sum(map(len, bodies))
                if letters_left <= 0 or bytes_left <= 0:
                    return flows
    return flows


async def advise_on_flows(client: AsyncClient, queues: Mapping[str, str]) -> list[FlowAdvice]:
    """Return the advice for each flow. `queues` has that of a retried job by flow id. It raises no `RaftqError`."""
    finder, owners = JobFinder(client), OwnerLookup(client)
    advice: list[FlowAdvice] = []
    for text, queue in queues.items():
        # A job's flow is a claim. Another application's flow must not be offered for a retry.
        with suppress(RaftqError):
            flow = JobId.parse(text)
            prefix = flow.queue.removesuffix(FLOWS_QUEUE)
            if holds_flows(flow.queue) and await owners.belongs_to(prefix, queue):
                is_looked_up = len(advice) < _LOOKED_UP_MAX
                need = await _need_of(client, finder, flow) if is_looked_up else _UNKNOWN
                advice.append(FlowAdvice(str(flow), need))
    return advice


async def _need_of(client: AsyncClient, finder: JobFinder, flow: JobId) -> str:
    try:
        # A refused request would fill the audit trail.
        if not (await client.whoami()).may("receive", flow.queue):
            return _UNKNOWN
        job = (await finder.by_id(flow)).seen
    except JobNotFound:
        return _ENDED
    except RaftqError:
        return _UNKNOWN
    if job is None or job.is_gone:
        return _ENDED
    if job.state == "dead":
        return _DEAD
    return _RUNNING if job.state in {*WAITING, "running"} else _ENDED
