"""Creates the client's and the workers' OpenTelemetry spans, following its messaging conventions.

OpenTelemetry is optional, and is not imported until it is used.

A traced method starts with `if tracing.is_enabled and tracing.is_outermost()`, and then calls itself
through one of the functions here. The calls that it makes on other clients and producers are not
outermost, so one call of the application gives one span, whatever is retried or rerouted below it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final, Protocol, TypeVar

from raftq.base.batch import encode_headers
from raftq.base.redaction import redact
from raftq.base.reserved_names import without_copied_sender
from raftq.errors import InvalidArgument, NotInstalled
from raftq.version import VERSION

Result = TypeVar("Result")
Server = tuple[str, int] | None

_SUBSCRIPTION: Final = "messaging.destination.subscription.name"
_COUNT: Final = "messaging.batch.message_count"
_NAME_CHARACTERS_MAX: Final = 255
_LINKS_MAX: Final = 1_000
"""The SDK keeps 128 by default."""

is_enabled = False
has_create_spans = False
_is_nested = ContextVar("raftq_is_nested", default=False)


class ReceivedMessage(Protocol):
    """A `Message` or a `BlockingMessage`."""

    @property
    def headers(self) -> Mapping[str, Any]: ...
    @property
    def offset(self) -> int: ...
    @property
    def source(self) -> Any: ...


def enable_tracing(*, enabled: bool = True, create_spans: bool = False) -> None:
    """Trace the sends, receives, acks and handlers of this process with OpenTelemetry.

    Every message then carries a trace context in its headers, written by the global propagator.

    Args:
        enabled: False turns it off again.
        create_spans: Give each message of a `send_many` a span and a context of its own.

    Raises:
        NotInstalled: The `otel` extra is missing.
    """
    global is_enabled, has_create_spans
    if enabled:
        _api()
    is_enabled, has_create_spans = enabled, create_spans


def is_outermost() -> bool:
    return not _is_nested.get()


async def nested(work: Callable[..., Awaitable[Result]], **arguments: Any) -> Result:
    """Call `work` without tracing what it does."""
    token = _is_nested.set(True)
    try:
        return await work(**arguments)
    finally:
        with suppress(ValueError):  # The garbage collector closes coroutines in another context.
            _is_nested.reset(token)


# --- Sending ---------------------------------------------------------------------------------


class SendSpan:
    """The span of one message, or of a batch of `count`. Send `headers` in place of the given ones.

    A message whose headers already have a context keeps it, and the span links to it.
    """

    def __init__(self, queue: str, server: Server, headers: Any, count: int | None = None) -> None:
        _, _, trace = _api()
        is_list = count is not None and isinstance(headers, (list, tuple))
        given = list(headers) if is_list else [headers]
        contexts = [_context_in(each) for each in given]
        attributes = _attributes("send", "send", queue, server)
        if count and has_create_spans:
            if not is_list:
                given, contexts, is_list = given * count, contexts * count, True
            for at in (at for at, context in enumerate(contexts) if context is None):
                created = _start(_attributes("create", "create", queue, server), "PRODUCER")
                given[at] = _with_context(given[at], _carrier(created))
                contexts[at] = created.get_span_context()
                created.end()
        if count is not None:
            attributes[_COUNT] = count
        kind = "CLIENT" if contexts and None not in contexts else "PRODUCER"
        links = [trace.Link(each) for each in contexts[:_LINKS_MAX] if each and each.is_valid]
        self._span = _start(attributes, kind, links=links)
        self._is_batch = count is not None
        carrier = _carrier(self._span)
        merged = [
            each if context else _with_context(each, carrier) for each, context in zip(given, contexts, strict=True)
        ]
        self.headers: Any = merged if is_list else merged[0]

    def succeed(self, receipt: Any) -> None:
        if not self._is_batch:
            self._span.set_attributes(_position(receipt.partition, receipt.offset))
            if receipt.duplicate:
                self._span.set_attribute("messaging.raftq.duplicate", True)
        self._span.end()

    def fail(self, error: BaseException) -> None:
        _record(self._span, error)
        self._span.end()

    def end_with(self, result: Callable[[], Any]) -> None:
        """End the span with the receipt that `result` returns, or the error that it raises."""
        try:
            receipt = result()
        except (Exception, asyncio.CancelledError) as error:
            self.fail(error)
        else:
            self.succeed(receipt)

    async def begin(self, work: Callable[..., Awaitable[Result]]) -> Result:
        """Call `work` with the headers. Unless it raises, the caller ends the span."""
        try:
            return await nested(work, headers=self.headers)
        except BaseException as error:
            self.fail(error)
            raise

    async def send(self, work: Callable[..., Awaitable[Result]]) -> Result:
        """Call `work` with the headers, and end the span with its result."""
        result = await self.begin(work)
        self.succeed(result)
        return result


def batch_span(queue: str, server: Server, headers: Any, bodies: object) -> SendSpan:
    return SendSpan(queue, server, headers, len(bodies) if isinstance(bodies, Sequence) else 0)


def continuing(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return the headers by which a new message joins the trace of one with these headers."""
    carrier: dict[str, str] = {}
    if is_enabled:
        _api()[1].inject(carrier, _extract(headers))
    return carrier


def _carrier(span: Any) -> dict[str, str]:
    """Return a span's context as headers. Without an SDK it may have none; the caller's is passed on then."""
    _, propagate, trace = _api()
    carrier: dict[str, str] = {}
    is_valid = span.get_span_context().is_valid
    propagate.inject(carrier, trace.set_span_in_context(span) if is_valid else None)
    return carrier


def _with_context(given: Any, carrier: dict[str, str]) -> Any:
    """Add the trace headers to the given ones, which take precedence.

    Tracing must fail no send, so headers that would become too large stay as they are.
    """
    if not carrier or not isinstance(given, Mapping | None):
        return given
    merged = {**carrier, **given} if given else carrier
    try:
        encode_headers(without_copied_sender(merged))
    except InvalidArgument:
        return given
    return merged


# --- Receiving, processing and settling ------------------------------------------------------


async def receive(
    work: Callable[[], Awaitable[list[Result]]], queue: str, subscription: str, server: Server
) -> list[Result]:
    """Trace a call that returns messages or leases."""
    attributes = _attributes("receive", "receive", queue, server)
    span = _start({**attributes, _SUBSCRIPTION: _shown(subscription)}, "CLIENT")
    try:
        found = await nested(work)
    except Exception as error:
        _record(span, error)
        raise
    else:
        if span.is_recording():
            span.set_attribute(_COUNT, len(found))
            for link in _links([getattr(each, "message", each) for each in found[:_LINKS_MAX]]):
                span.add_link(link.context, link.attributes)
        return found
    finally:
        span.end()


def received(message: ReceivedMessage) -> None:
    """Trace that a consumer passes this message to the application. The wait for it is not part of the span."""
    _start(_about("receive", "receive", message), "CLIENT", links=_links([message])).end()


@contextmanager
def process_span(message: ReceivedMessage) -> Iterator[Any]:
    """Continue the sender's trace: `with raftq.process_span(message) as span`.

    The span is a child of the message's send span. It links to that span, and to the span that was
    current before, if any. An exception that leaves the block is recorded on it.

    Args:
        message: A received message. Without trace headers it starts a new trace.

    Raises:
        NotInstalled: The `otel` extra is missing.
    """
    context, _, trace = _api()
    links, ambient = _links([message]), trace.get_current_span().get_span_context()
    if ambient.is_valid:
        links.append(trace.Link(ambient))
    parent = _extract(message.headers)
    span = _start(_about("process", "process", message), "CONSUMER", context=parent, links=links)
    is_valid = span.get_span_context().is_valid
    token = context.attach(trace.set_span_in_context(span, parent) if is_valid else parent)
    try:
        with _ending(span):
            yield span
    finally:
        context.detach(token)


def name_task(span: Any, name: str) -> None:
    """Say in a process span which task its message calls, if it calls one."""
    if name:
        span.set_attribute("messaging.raftq.task", name)


def end_early(span: Any, error: BaseException) -> None:
    """End the process span of a handler that cannot be stopped, and may never return."""
    _record(span, error)
    _end(span)


def process_lost(message: ReceivedMessage, started_ns: int, error_type: str, reason: str) -> None:
    """Report the span of a handler whose process died."""
    _, _, trace = _api()
    span = _start(
        {**_about("process", "process", message), "error.type": error_type},
        "CONSUMER",
        context=_extract(message.headers),
        links=_links([message]),
        start_time=started_ns,
    )
    span.set_status(trace.StatusCode.ERROR, reason)
    span.end()


@contextmanager
def settle_span(name: str, messages: Any, server: Server = None, *, is_automatic: bool = False) -> Iterator[None]:
    """Trace an ack or a nack of a message or a list. Invalid ones are left for the caller to refuse.

    The span of a single message joins the sender's trace if no span is current, or `is_automatic`.
    """
    _, _, trace = _api()
    is_batch, parent = isinstance(messages, list), None
    valid = [each for each in (messages if is_batch else [messages]) if hasattr(each, "source")]
    if valid and not is_batch:
        attributes = _about(name, "settle", messages, server)
        if is_automatic or not trace.get_current_span().get_span_context().is_valid:
            parent = _extract(messages.headers)
    else:
        targets = [each.source.target for each in valid]
        queue = _common(target.queue for target in targets)
        attributes = {**_attributes(name, "settle", queue, server), _COUNT: len(valid)}
        if subscription := _common(target.subscription for target in targets):
            attributes[_SUBSCRIPTION] = subscription
    with _ending(_start(attributes, "CLIENT", context=parent, links=_links(valid))):
        yield


async def settle(work: Callable[..., Awaitable[None]], name: str, messages: Any, server: Server = None) -> None:
    """Trace a client's `ack` or `nack`."""
    if isinstance(messages, Iterable):
        messages = list(messages)
    with settle_span(name, messages, server):
        await nested(work, messages=messages)


def flush(seconds: float) -> None:
    """Export the finished spans of a process that is about to be killed."""
    provider = _api()[2].get_tracer_provider()
    if hasattr(provider, "force_flush"):
        provider.force_flush(int(seconds * 1_000))


# --- Spans, links and attributes -------------------------------------------------------------


def _start(attributes: dict[str, Any], kind: str, **options: Any) -> Any:
    _, _, trace = _api()
    parts = (attributes["messaging.operation.name"], attributes.get("messaging.destination.name"))
    return _tracer(trace.get_tracer_provider()).start_span(
        " ".join(filter(None, parts)), kind=trace.SpanKind[kind], attributes=attributes, **options
    )


@lru_cache(maxsize=1)
def _tracer(provider: Any) -> Any:
    return provider.get_tracer("raftq", VERSION)


@contextmanager
def _ending(span: Any) -> Iterator[None]:
    try:
        yield
    except GeneratorExit:
        raise
    except BaseException as error:
        _record(span, error)
        raise
    finally:
        _end(span)


def _end(span: Any) -> None:
    if span.is_recording():  # The SDK warns about a span that ends twice.
        span.end()


def _record(span: Any, error: BaseException) -> None:
    if not span.is_recording():
        return
    kind = type(error)
    span.set_attribute("error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."))
    description = kind.__name__
    with suppress(Exception):  # Its `__str__` may raise.
        description = f"{description}: {error}"
        span.record_exception(error)
    span.set_status(_api()[2].StatusCode.ERROR, description)


def _attributes(name: str, kind: str, queue: str | None, server: Server) -> dict[str, Any]:
    attributes: dict[str, Any] = {
        "messaging.system": "raftq",
        "messaging.operation.name": name,
        "messaging.operation.type": kind,
    }
    if queue is not None:
        attributes["messaging.destination.name"] = _shown(queue)
    if server is not None:
        attributes["server.address"], attributes["server.port"] = server
    return attributes


def _about(name: str, kind: str, message: ReceivedMessage, server: Server = None) -> dict[str, Any]:
    source = message.source
    attributes = _attributes(name, kind, source.target.queue, server)
    attributes |= _position(source.partition, message.offset)
    attributes["messaging.raftq.delivery_count"] = source.delivery_count
    if source.delivery_count:  # A reader has no subscription.
        attributes[_SUBSCRIPTION] = source.target.subscription
    return attributes


def _position(partition: int, offset: int) -> dict[str, str]:
    attributes = {"messaging.destination.partition.id": str(partition)}
    if offset >= 0:
        attributes["messaging.message.id"] = f"{partition}/{offset}"
    return attributes


def _shown(name: object) -> str:
    """Redact and shorten a name, which is not validated yet, and may be a misplaced URL or token."""
    return redact(str(name))[:_NAME_CHARACTERS_MAX]


def _common(names: Iterable[str]) -> str | None:
    distinct = set(names)
    return distinct.pop() if len(distinct) == 1 else None


def _links(messages: Sequence[ReceivedMessage]) -> list[Any]:
    return [
        _api()[2].Link(context, _position(message.source.partition, message.offset))
        for message in messages[:_LINKS_MAX]
        if (context := _context_in(message.headers))
    ]


def _extract(headers: Mapping[str, Any]) -> Any:
    context, propagate, _ = _api()
    carrier = {name: value for name, value in headers.items() if isinstance(value, str)}
    try:
        return propagate.extract(carrier, context.Context())
    except Exception:  # A sender's malformed headers must not fail the receiver.
        return context.Context()


def _context_in(headers: Any) -> Any:
    """The span context in these headers, or None."""
    if not headers or not isinstance(headers, Mapping):
        return None
    context = _api()[2].get_current_span(_extract(headers)).get_span_context()
    return context if context.is_valid else None


def _api() -> tuple[Any, Any, Any]:
    try:
        from opentelemetry import context, propagate, trace  # noqa: PLC0415 - an extra.
    except ImportError as error:
        raise NotInstalled(
            'tracing needs opentelemetry-api: run pip install ".[otel]" in a checkout of raftq'
        ) from error
    return context, propagate, trace
