"""Publishes the input of `raftq send`, and reports how far it got.

After a bad message, exactly the messages before it are stored. The client refuses most bad messages
before they are sent. What only a node can refuse depends on a message's options and size, so a message
that has a new option, or is the largest so far, is sent alone.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import typer

from raftq.base.batch import encode_headers
from raftq.base.env.stdio import survive_broken_pipe
from raftq.base.text.commands import raftq_command
from raftq.base.text.plurals import counted
from raftq.cli.framework.output import print_failure, print_json, print_note, print_warning
from raftq.cli.messages.send_input import InputChunk
from raftq.cli.messages.send_json import JsonMessage
from raftq.client.client import AsyncClient
from raftq.client.producing.producer import Producer
from raftq.client.producing.receipts import PendingReceipt, Receipt
from raftq.errors import InvalidArgument, MessageTooLarge, RaftqError

POSITIONS_SHOWN: Final = 3
"""How many scheduled messages the hint for cancelling names; --json names all."""

_ALWAYS_FITS_BYTES: Final = 64
_BAD_MESSAGE: Final = (InvalidArgument, MessageTooLarge)
_TIMES: Final = ("delay", "deliver_at")
_FLAGS: Final = {"deliver_at": "--at", "dedup_id": "--dedup-id"}


class SendProgress:
    """What was sent so far. `first_line` is None unless the input is read as lines."""

    def __init__(self, queue: str, *, first_line: int | None, as_json: bool, has_ids: bool) -> None:
        self.queue = queue
        self.as_json = as_json
        self.sent = 0
        self.sending = 0
        """Messages in flight, whose outcome is not known yet."""
        self.next_line = first_line
        """All lines before this one are stored."""
        self._has_ids = has_ids
        self._duplicates = 0
        self._positions: list[str] = []
        self._stored_later: list[int] = []

    def stored(self, receipts: Sequence[Receipt], numbers: Sequence[int]) -> None:
        self.sent += len(receipts)
        self.sending -= len(receipts)
        # Building every receipt costs more than sending, so it happens only when they are needed.
        is_all = self.as_json or self._has_ids
        shown = receipts if is_all else receipts[: POSITIONS_SHOWN + 1]
        for receipt, number in zip(shown, numbers, strict=False):
            self._duplicates += receipt.duplicate
            if self.as_json:
                line = {} if self.next_line is None else {"line": number}
                print_json({"queue": self.queue, **receipt._asdict(), **line})
            elif len(self._positions) <= POSITIONS_SHOWN:
                self._positions.append(f"{receipt.partition}/{receipt.offset}")

    def failed(self, error: RaftqError, number: int, stored_later: list[int]) -> RaftqError:
        """Note the first message that failed. Returns the error to raise."""
        self._stored_later = stored_later
        if self.next_line is not None:
            self.next_line = number
        if not isinstance(error, _BAD_MESSAGE) or (self.next_line is None and not self.sent):
            return error
        unit = "message" if self.next_line is None else "line"
        return _reworded(error, f"{unit} {number}: {error}")

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Report what was sent, however the command ends, so that the user can resume."""
        survive_broken_pipe()
        try:
            yield
        except KeyboardInterrupt:
            unknown = f"; the outcome of {self.sending} more is unknown" if self.sending else ""
            self._print_summary("interrupted: ", unknown)
            raise
        except (RaftqError, OSError) as error:
            if not self.sent:
                raise
            self._print_summary("failed: ")
            shown = error
            if isinstance(error, RaftqError) and self.next_line is not None:
                shown = _reworded(error, f"{error}; {self._how_to_resume(error)}")
            print_failure(shown, as_json=self.as_json, sent=self.sent, line=self.next_line)
            raise typer.Exit(1) from error
        self._print_summary()

    def _how_to_resume(self, error: RaftqError) -> str:
        line = self.next_line
        first = "correct that line and " if isinstance(error, _BAD_MESSAGE) else ""
        text = f"everything before line {line} was sent: {first}repeat the command with --start-line {line}"
        if self._stored_later and not self._has_ids:
            text += f", after removing the later lines that were sent too ({_ranges(self._stored_later)})"
        return text

    def _print_summary(self, prefix: str = "", more: str = "") -> None:
        if self._duplicates:
            more = f"; {self._duplicates} of them had been sent before{more}"
        if not self.as_json:
            print_note(f"{prefix}sent {counted(self.sent, 'message')} to {self.queue}{more}")

    def print_cancel_hint(self) -> None:
        if 0 < len(self._positions) <= POSITIONS_SHOWN:
            command = raftq_command("queue cancel", self.queue, *self._positions)
            print_note(f"to cancel before delivery: {command}")


def _size(message: JsonMessage) -> int:
    """What the message counts against a queue's `max_bytes`."""
    size = len(message.body) + len(message.key or b"")
    try:
        return size + len(encode_headers(message.headers))
    except InvalidArgument:
        return size  # The producer refuses it.


def _reworded(error: RaftqError, text: str) -> RaftqError:
    return type(error)(text, outcome=error.outcome, retry_after=error.retry_after, reason=error.reason)


def _ranges(numbers: list[int]) -> str:
    """Format ascending numbers as ranges, like "3-5, 9"."""
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ", ".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)


class InputSender:
    """Sends the chunks of the input in order.

    `shared` holds the command's options, as `send_many` takes them; they override those of a line.
    With `dedup_id`, messages get that id, followed by their ordinal if `is_numbered`.
    """

    def __init__(
        self,
        client: AsyncClient,
        progress: SendProgress,
        shared: dict[str, Any],
        *,
        dedup_id: str | None,
        is_numbered: bool,
    ) -> None:
        self._client = client
        self._progress = progress
        self._shared = shared
        self._dedup_id = dedup_id
        self._is_numbered = is_numbered
        self._producer: Producer | None = None
        self._largest = _ALWAYS_FITS_BYTES
        self._accepted: set[str] = set()
        self._overridden: set[str] = set()

    async def producer(self) -> Producer:
        """Return the queue's producer, which is opened on first use.

        Raises: QueueNotFound.
        """
        if self._producer is None:
            self._producer = await self._client.producer(self._progress.queue).open()
        return self._producer

    async def send(self, chunk: InputChunk) -> None:
        """Send a chunk's messages, and wait until they are stored.

        Raises: RaftqError, after noting in the progress which messages are stored.
        """
        for start, stop in self._runs(chunk.messages):
            messages, numbers = chunk.messages[start:stop], chunk.numbers[start:stop]
            shared = self._shared | self._ids(chunk.ordinal + start, len(messages))
            self._progress.sending = len(messages)
            if self._progress.as_json or isinstance(messages[0], JsonMessage):
                await self._send_each(messages, numbers, **shared)
            else:
                await self._send_all(messages, numbers, shared)
            self._advance(numbers[-1] + 1)
        self._advance(chunk.end)

    def _advance(self, line: int) -> None:
        if self._progress.next_line is not None:
            self._progress.next_line = max(line, self._progress.next_line)

    def _ids(self, first: int, count: int) -> dict[str, list[str]]:
        if self._dedup_id is None:
            return {}
        if not self._is_numbered:
            return {"dedup_id": [self._dedup_id]}
        return {"dedup_id": [f"{self._dedup_id}/{n}" for n in range(first, first + count)]}

    def _runs(self, messages: list[Any]) -> Iterator[tuple[int, int]]:
        """Yield the ranges of messages that can be in flight together.

        One that a node might refuse goes alone.
        """
        start = 0
        is_plain = bool(messages) and isinstance(messages[0], bytes)
        if not is_plain or max(map(len, messages)) > self._largest:
            for position, message in enumerate(messages):
                size = len(message) if is_plain else _size(message)
                given = () if is_plain else [k for k, value in message.options.items() if value]
                if size > self._largest or not self._accepted.issuperset(given):
                    self._largest = max(size, self._largest)
                    self._accepted.update(given)
                    if start < position:
                        yield start, position
                    yield position, (start := position + 1)
        if start < len(messages):
            yield start, len(messages)

    async def _send_all(self, bodies: list[bytes], numbers: Sequence[int], shared: dict[str, Any]) -> None:
        """Send plain bodies in one call. This is the fast path, which builds no receipt for each message."""
        try:
            receipts = await self._client.send_many(self._progress.queue, bodies, **shared)
        except RaftqError as error:
            if error.failed:
                failed = {each for each in error.failed if isinstance(each, int)}
                self._progress.sent += len(bodies) - len(failed)
                first = min(failed)
                later = [numbers[at] for at in range(first, len(bodies)) if at not in failed]
                raise self._progress.failed(error, numbers[first], later) from error
            if not isinstance(error, _BAD_MESSAGE):
                raise
            # The client refused them all because of one, which only `submit` can identify.
            await self._send_each(bodies, numbers, **shared)
        else:
            self._progress.stored(receipts, numbers)

    async def _send_each(
        self,
        messages: Sequence[bytes | JsonMessage],
        numbers: Sequence[int],
        dedup_id: list[str] | None = None,
        **shared: Any,
    ) -> None:
        producer = await self.producer()
        pending: list[PendingReceipt] = []
        refused: tuple[RaftqError, int] | None = None
        for position, (message, number) in enumerate(zip(messages, numbers, strict=True)):
            if dedup_id is not None:
                shared["dedup_id"] = dedup_id[position]
            own = JsonMessage(message) if isinstance(message, bytes) else message
            try:
                pending.append(await producer.submit(own.body, **self._merge(own, number, shared)))
            except RaftqError as error:
                refused = error, number
                break
        failure: tuple[RaftqError, int] | None = None
        later: list[int] = []
        for each, number in zip(pending, numbers, strict=False):
            try:
                self._progress.stored([await each], [number])
            except RaftqError as error:
                failure = failure or (error, number)
            else:
                if failure:
                    later.append(number)
                else:
                    self._advance(number + 1)
        if failure:
            with suppress(ExceptionGroup):  # Else closing the client logs the same failure again.
                await producer.flush()
        if failure := failure or refused:
            raise self._progress.failed(*failure, later) from failure[0]

    def _merge(self, own: JsonMessage, number: int, shared: dict[str, Any]) -> dict[str, Any]:
        """Merge a line's own options with the command's, into the arguments of `Producer.submit`."""
        merged = {"key": own.key, "headers": own.headers, **(own.options or {})}
        for option, value in shared.items():
            name = "key" if option == "keys" else option
            if name == "headers":
                old = own.headers or {}
                if any(old.get(header, new) != new for header, new in value.items()):
                    self._note_override("--header", "header of the same name", number)
                merged[name] = old | value
                continue
            for field in _TIMES if name in _TIMES else (name,):
                if merged.pop(field, None) not in (None, value):
                    self._note_override(_FLAGS.get(name, f"--{name}"), f"field {field!r}", number)
            merged[name] = value
        return merged

    def _note_override(self, flag: str, what: str, number: int) -> None:
        if flag not in self._overridden:
            self._overridden.add(flag)
            text = f"{flag} overrides the {what}, first on line {number}"
            print_warning(text, as_json=self._progress.as_json)
