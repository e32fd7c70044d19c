"""One simulated program: it runs activities on a new client, checks their errors, cancels some, and closes."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from raftq import errors
from raftq.base.task_groups import together
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.sim.programs import closing
from raftq.sim.programs.model import LIMITED, LOW_LIMIT_BYTES, ClientModel, Disruption, GivenMessage

Activity = Callable[["ClientProgram"], Awaitable[None]]

UNAVAILABLE: Final = (
    errors.Timeout,
    errors.ConnectionFailed,
    errors.NoQuorum,
    errors.Busy,
    errors.StorageFull,
    errors.ReplicaDamaged,
    errors.SessionExpired,
)
_DELIVERY_ENDED: Final = (errors.StaleReceipt, errors.TransactionAborted)
_CLOSED: Final = (errors.ConnectionFailed, errors.InvalidArgument, *_DELIVERY_ENDED)

BURST_SECONDS: Final = 0.2
"""The time between a program's bursts of activities."""
BURSTS: Final = 3
HANG_SECONDS: Final = 60
"""Far longer than all calls of an activity may take together."""
_CANCEL_ONE_IN: Final = 5
_KEYS: Final = tuple(b"key-%d" % number for number in range(8))
_FIRST_TIMESTAMP: Final = 1_700_000_000.0


def draw_pause(choose: random.Random) -> float:
    """Draw seconds, with equal chances for each order of magnitude from a packet's delay to a third of a second."""
    return float(10 ** choose.uniform(-4, -0.5))


class ProgramCall(NamedTuple):
    """A call. If it belongs to a producer, that was opened when the call `began`."""

    name: str
    queue: str
    messages: Sequence[GivenMessage]
    began: float


class ClientProgram:
    """A client, and what its activities share. Without `reuses_buffers`, only its dicts are mutable."""

    def __init__(
        self,
        client: AsyncClient,
        model: ClientModel,
        choose: random.Random,
        *,
        reuses_buffers: bool,
        has_versions: bool,
    ) -> None:
        self.client = client
        self.model = model
        self.choose = choose
        self.has_versions = has_versions
        """Whether the cluster's feature level allows `expected_versions`."""
        self.producers: list[closing.ProducerHistory] = []
        self.warnings: list[closing.FailureCount] = []
        self.is_closing = False
        self._has_close_raised = False
        self.began = model.now()
        self._reuses_buffers = reuses_buffers
        self._flushes_on_close = choose.randrange(4) > 0

    # --- Messages ------------------------------------------------------------------------------

    def draw_messages(self, call: str, queue: str, count: int, *, key: bytes | None = None) -> list[GivenMessage]:
        choose = self.choose
        keys = choose.choice(((None,), _KEYS, _KEYS, (None, *_KEYS)))
        has_headers = choose.randrange(4) > 0
        has_timestamps = "append" not in call and choose.randrange(4) == 0
        messages = []
        for _ in range(count):
            number = len(self.model.messages)
            sizes = (10, 10, LOW_LIMIT_BYTES, LOW_LIMIT_BYTES + 1) if queue == LIMITED else (10,)
            message = GivenMessage(
                call,
                queue,
                body=(b"%d" % number).ljust(choose.choice(sizes), b"."),
                key=key or choose.choice(keys),
                headers={"customer": f"c{number}", "number": number} if has_headers else {},
                timestamp=_FIRST_TIMESTAMP + number if has_timestamps else None,
            )
            self.model.messages[message.body] = message
            messages.append(message)
        return messages

    def arguments_of(self, message: GivenMessage) -> dict[str, Any]:
        """Return new arguments for `send` or `submit`."""
        body = self._buffer(message.body)
        arguments = {"body": body, "key": message.key, "headers": dict(message.headers)}
        if message.timestamp is not None:
            arguments["timestamp"] = message.timestamp
        return arguments

    def columns_of(self, messages: Sequence[GivenMessage]) -> dict[str, Any]:
        """Return new arguments for `send_many` or `append`. The messages may get the first one's headers."""
        column = list if self._reuses_buffers else tuple
        columns: dict[str, Any] = {"bodies": column(self._buffer(each.body) for each in messages)}
        if any(each.key for each in messages):
            columns["keys"] = column(each.key for each in messages)
        if messages[0].timestamp is not None:
            columns["timestamp"] = column(each.timestamp for each in messages)
        if self.choose.randrange(2):
            columns["headers"] = column(dict(each.headers) for each in messages)
        elif messages[0].headers:
            columns["headers"] = dict(messages[0].headers)
            for message in messages:
                message.headers = messages[0].headers
        return columns

    def _buffer(self, body: bytes) -> object:
        if not self._reuses_buffers:
            return body
        return self.choose.choice((body, bytearray(body), memoryview(bytearray(body))))

    # --- Calls ---------------------------------------------------------------------------------

    @contextmanager
    def calling(
        self, name: str, queue: str, messages: Sequence[GivenMessage] = (), *, opened: float | None = None
    ) -> Iterator[float]:
        """Yield the time, and check the block's error before it is raised. A producer passes `opened`."""
        began = self.model.now()
        self.model.counters[f"program {name}"] += 1
        try:
            yield began
        except RaftqError as error:
            call = ProgramCall(name, queue, messages, opened or began)
            self._check_error(call, error, is_interrupted=self.is_closing)
            raise

    def _check_error(self, call: ProgramCall, error: RaftqError, *, is_interrupted: bool) -> None:
        model = self.model
        model.counters[f"program {type(error).__name__} {error.outcome}"] += 1
        model.failed(call.messages, error)
        explained: tuple[type[RaftqError], ...] = _CLOSED if is_interrupted else ()
        if model.worst_since(self.began) is not Disruption.NONE:
            explained += UNAVAILABLE + _DELIVERY_ENDED
        if isinstance(error, errors.QueueNotFound):
            # An append that a deleted queue may have stored must not be repeated in its successor.
            is_in_doubt = call.name == "append" and error.outcome == "unknown"
            began = self.began if is_in_doubt else call.began
            model.check_missing(call.queue, f"a call of {call.name}", began)
        elif isinstance(error, errors.MessageTooLarge):
            model.check_too_large(call.messages, self.began - BURST_SECONDS)
        elif not isinstance(error, explained):
            rule = f"unexplained {type(error).__name__}"
            model.report(rule, f"{call.name} on {call.queue}: {error}")

    # --- The program's life --------------------------------------------------------------------

    async def run(self, activities: Sequence[Activity]) -> None:
        """Run bursts of activities, and close the client during or after the last one."""
        choose = self.choose
        tasks = []
        for burst in range(choose.choice((1, BURSTS, BURSTS))):
            if burst:
                await asyncio.sleep(BURST_SECONDS)
            copies = [each for each in activities for _ in range(choose.randint(2, 3))]
            choose.shuffle(copies)
            tasks += [asyncio.create_task(self._perform(activity)) for activity in copies]
        if choose.randrange(2):
            await together(tasks)
        else:
            await asyncio.sleep(draw_pause(choose))
        await together(self._close() for _ in range(choose.choice((1, 1, 2))))
        await together(tasks)
        self._check_submissions()
        closing.check_warnings(self.model, self.producers, self.warnings)
        if self._flushes_on_close:
            closing.check_raised(self.model, self.producers, has_raised=self._has_close_raised)

    async def _perform(self, activity: Activity) -> None:
        choose = self.choose
        if choose.randrange(3) == 0:
            await asyncio.sleep(draw_pause(choose) / 10)
        is_cancelled = choose.randrange(_CANCEL_ONE_IN) == 0
        try:
            async with asyncio.timeout(draw_pause(choose) if is_cancelled else HANG_SECONDS):
                with suppress(RaftqError):  # `calling` has checked it.
                    await activity(self)
        except TimeoutError:
            self.model.counters["program cancellations"] += 1
            if not is_cancelled:
                self.model.report("hang", f"{activity.__name__} does not end")
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # Another activity has crashed.
            self.model.report("stray cancellation", f"nobody has cancelled {activity.__name__}")

    async def _close(self) -> None:
        self.is_closing = True
        self.model.counters["program close"] += 1
        if self.choose.randrange(_CANCEL_ONE_IN) == 0:
            if await self._close_within(draw_pause(self.choose) / 10):
                return
            self._flushes_on_close = False  # A cancelled close may give up what is buffered.
        if not await self._close_within(HANG_SECONDS):
            self.model.report("hang", "close does not end")

    async def _close_within(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self.client.close(flush=self._flushes_on_close)
        except ExceptionGroup:
            self._has_close_raised = True
        except RaftqError as error:
            self.model.report("close raised", repr(error))
        except TimeoutError:
            return False
        closing.check_closed(self.model, self.producers)
        return True

    def _check_submissions(self) -> None:
        for producer in self.producers:
            self.model.ordered.append([each.message for each in producer.submissions])
            for submission in producer.submissions:
                messages = [submission.message]
                if error := submission.error:
                    call = ProgramCall("submit", producer.queue, messages, producer.opened)
                    is_owed = self._flushes_on_close and submission.is_before_close
                    self._check_error(call, error, is_interrupted=not is_owed)
                elif submission.pending.done():
                    receipts = [submission.pending.result()]
                    self.model.acknowledged(messages, receipts, submission.began)
                else:
                    self.model.report("hang", f"{submission.message} never gets a result")
