"""OpenTelemetry spans of the four clients and the worker, against a real node."""

import asyncio
import inspect
import itertools
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

import raftq
from raftq.base.limits import MAX_HEADERS_BYTES
from raftq.embedded import Node
from raftq.jobs import Jobs

CLIENTS = [raftq.AsyncClient, raftq.Client, raftq.AsyncFederatedClient, raftq.FederatedClient]
OWN = {"traceparent": f"00-{'0' * 31}1-{'0' * 15}2-01"}
SUBSCRIPTION = "messaging.destination.subscription.name"
COUNT = "messaging.batch.message_count"

_numbers = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("tracing")) as node:
        with raftq.FederatedClient(node.url) as federation:
            federation.add_cluster("east", node.url)
        yield node


@pytest.fixture
def queue(node):
    with raftq.FederatedClient(node.url) as client:
        return client.create_queue(f"queue-{next(_numbers)}", dedup_window="1h").name


@pytest.fixture
def spans(monkeypatch):
    """Returns the finished spans of one operation."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    raftq.enable_tracing()
    yield lambda name: [span for span in exporter.get_finished_spans() if span.name.split()[0] == name]
    raftq.enable_tracing(enabled=False)


@pytest.fixture
def run():
    """Runs a call of either style in the caller's context."""

    async def wait(result):
        return await result

    loop = asyncio.new_event_loop()
    yield lambda it: loop.run_until_complete(wait(it)) if inspect.iscoroutine(it) else it
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


@contextmanager
def block(run, subject):
    prefix = "a" if hasattr(subject, "__aenter__") else ""
    run(getattr(subject, f"__{prefix}enter__")())
    try:
        yield subject
    finally:
        run(getattr(subject, f"__{prefix}exit__")(None, None, None))


@pytest.fixture(params=CLIENTS)
def client(request, node, run):
    with block(run, request.param(node.url)) as client:
        yield client


@pytest.fixture
def plain(node):
    with raftq.Client(node.url) as client:
        yield client


def current(name):
    return trace.get_tracer("test").start_as_current_span(name)


def carried(message):
    return int(message.headers["traceparent"].split("-")[2], 16)


def linked(span):
    return [link.context.span_id for link in span.links]


def receive(run, client, queue, count):
    messages = []
    while len(messages) < count:
        messages += run(client.receive(queue, max_messages=count, wait=30))
    return messages


def test_one_message_outside_any_span(client, run, queue, spans):
    run(client.send(queue, b"x"))
    [message] = run(client.receive(queue, wait=30))
    with current("loop") as ambient, raftq.process_span(message):
        run(message.ack())
    [sent], [received], [processed], [acked] = map(spans, ("send", "receive", "process", "ack"))
    for span, name, operation, kind in (
        (sent, "send", "send", SpanKind.PRODUCER),
        (received, "receive", "receive", SpanKind.CLIENT),
        (processed, "process", "process", SpanKind.CONSUMER),
        (acked, "ack", "settle", SpanKind.CLIENT),
    ):
        assert (span.name, span.kind) == (f"{name} {queue}", kind)
        assert span.attributes["messaging.system"] == "raftq"
        assert span.attributes["messaging.operation.name"] == name
        assert span.attributes["messaging.operation.type"] == operation
        assert span.attributes["messaging.destination.name"] == queue
        assert span.attributes.get(SUBSCRIPTION) == (None if span is sent else "default")
        assert span is received or span.attributes["messaging.message.id"] == "0/0"
        assert (COUNT in span.attributes) == (span is received)
        assert "error.type" not in span.attributes
    assert sent.parent is None
    assert [sent.context.span_id] == [carried(message)] == linked(received) == linked(acked)
    assert linked(processed) == [sent.context.span_id, ambient.context.span_id]
    assert (processed.parent.span_id, acked.parent) == (sent.context.span_id, processed.context)


def test_batches_and_producers_use_each_callers_context(client, run, queue, spans):
    with current("many"):
        run(client.send_many(queue, [b"0", b"1"], headers=[None, OWN]))
    with block(run, client.producer(queue, linger=0.01)) as producer:
        for name in ("first", "second"):
            with current(name):
                run(producer.submit(b"x"))
        with current("third"):
            run(producer.send(b"x"))
        with current("fourth"):
            run(producer.send_many([b"x"]))
    messages = receive(run, client, queue, 6)
    by_parent = {span.parent.span_id: span for span in spans("send")}
    names = ("many", "first", "second", "third", "fourth")
    sent = [by_parent[spans(name)[0].context.span_id] for name in names]
    assert len(spans("send")) == 5
    assert [span.attributes.get(COUNT) for span in sent] == [2, None, None, None, 1]
    contexts = [span.context.span_id for span in sent]
    assert list(map(carried, messages)) == [contexts[0], 2, *contexts[1:]]
    assert linked(sent[0]) == [2]
    assert [each for span in spans("receive") for each in linked(span)] == list(map(carried, messages))
    run(client.ack(iter(messages[:4])))
    run(client.nack(messages[4]))
    run(messages[5].nack())
    assert [span.attributes.get(COUNT) for span in spans("ack") + spans("nack")] == [4, None, None]


def test_a_consumer_traces_only_what_it_passes_on(client, run, queue, spans):
    run(client.send_many(queue, [b"x"] * 9))
    with block(run, client.consumer(queue, prefetch=9)) as consumer, current("loop") as loop:
        for _ in range(3):
            message = run(anext(consumer)) if hasattr(consumer, "__anext__") else next(consumer)
            run(message.ack())
    traced = [(span.parent, linked(span)) for span in spans("receive") + spans("ack")]
    assert traced == [(loop.context, [carried(message)])] * 6


def test_errors(client, run, spans):
    for call in (lambda: client.send("missing", b"x"), lambda: client.receive("missing")):
        with pytest.raises(raftq.QueueNotFound):
            run(call())
    with pytest.raises(raftq.InvalidArgument):
        run(client.ack("text"))
    failed = spans("send") + spans("receive") + spans("ack")
    assert [span.attributes["error.type"] for span in failed] == [
        f"raftq.errors.{name}" for name in ("QueueNotFound", "QueueNotFound", "InvalidArgument")
    ]
    assert not any(span.status.is_ok for span in failed)


def test_the_headers_upset_no_send(client, run, queue, spans):
    receipts = [run(client.send(queue, b"x", dedup_id="one")) for _ in range(2)]
    assert [receipt.duplicate for receipt in receipts] == [False, True]
    given = [{"full": "x" * (MAX_HEADERS_BYTES - 20)}, OWN, {"traceparent": 7}]
    for headers in given:
        run(client.send(queue, b"x", headers=headers))
    first, *others = receive(run, client, queue, 4)
    assert carried(first) == spans("send")[0].context.span_id
    assert [message.headers for message in others] == given
    assert (spans("send")[3].kind, linked(spans("send")[3])) == (SpanKind.CLIENT, [2])


def test_create_spans(plain, queue, spans):
    raftq.enable_tracing(create_spans=True)
    plain.send_many(queue, [b"0", b"1"], headers={"own": 1})
    created = [span.context.span_id for span in spans("create")]
    [sent] = spans("send")
    assert list(map(carried, receive(lambda it: it, plain, queue, 2))) == created == linked(sent)
    assert sent.kind == SpanKind.CLIENT


def test_the_sends_of_a_transaction_end_with_it(plain, queue, spans):
    with suppress(KeyError), plain.transaction() as transaction:
        transaction.send(queue, b"aborted")
        raise KeyError
    with plain.transaction() as transaction:
        transaction.send(queue, b"committed")
        assert len(spans("send")) == 1
    aborted, committed = spans("send")
    assert aborted.attributes["error.type"] == "KeyError"
    assert committed.attributes["messaging.message.id"] == "0/0"
    assert carried(plain.lease(queue, wait=30)[0].message) == committed.context.span_id
    assert linked(spans("receive")[0]) == [committed.context.span_id]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_worker_continues_the_trace(node, plain, queue, spans, is_async):
    token = context.attach(baggage.set_baggage("tenant", "a"))
    plain.send_many(queue, [b"fine", b"raise"])
    context.detach(token)
    seen = []

    def handle(message):
        seen.append((trace.get_current_span().name, baggage.get_baggage("tenant")))
        if message.body == b"raise":
            worker.stop()
            raise ValueError

    async def handle_async(message):
        handle(message)

    worker = raftq.Worker(handle_async if is_async else handle, queue, url=node.url)
    asyncio.run(worker.serve())
    assert seen == [(f"process {queue}", "a")] * 2
    assert [span.attributes.get("error.type") for span in spans("process")] == [None, "ValueError"]
    parents = [span.parent.span_id for span in spans("process") + spans("ack") + spans("nack")]
    assert parents == [spans("send")[0].context.span_id] * 4
    assert spans("receive") == []


@pytest.mark.parametrize(("limit", "error"), [(0.1, "TimeoutError"), (None, "asyncio.exceptions.CancelledError")])
def test_a_function_that_does_not_return_has_a_span(node, plain, queue, spans, limit, error):
    plain.send(queue, b"x")
    gate = threading.Event()

    def handle(_):
        while limit and not spans("process") and not gate.wait(0.01):
            pass
        worker.stop(force=True)
        gate.wait(60)

    worker = raftq.Worker(handle, queue, url=node.url, max_handling_time=limit)
    try:
        asyncio.run(asyncio.wait_for(worker.serve(), 30))
        assert [span.attributes.get("error.type") for span in spans("process")] == [error]
    finally:
        gate.set()


def test_without_an_sdk_messages_get_no_headers(plain, queue, spans, monkeypatch):
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", trace.NoOpTracerProvider())
    plain.send(queue, b"x")
    [message] = plain.receive(queue, wait=30)
    with raftq.process_span(message):
        message.ack()
    assert message.headers == {}


def test_opentelemetry_is_not_imported_unless_tracing_is_enabled(node, queue):
    program = (
        f"import raftq, sys; client = raftq.Client({node.url!r}); client.send({queue!r}, b'x');"
        f"client.receive({queue!r}, wait=30)[0].ack(); raftq.Worker;"
        "assert 'opentelemetry' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_tracing_names_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(raftq.NotInstalled, match=r"\.\[otel\]"):
        raftq.enable_tracing()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_continues_the_trace_and_names_its_task(node, spans, is_async):
    jobs = Jobs(node.url, queue_prefix=f"jobs-{next(_numbers)}.")

    def plain_task():
        return trace.get_current_span().get_span_context().span_id

    async def async_task():
        return plain_task()

    task = jobs.task(name="traced", keep_result=True)(async_task if is_async else plain_task)
    with current("request") as request:
        job = asyncio.run(task.aenqueue()) if is_async else task.enqueue()
    jobs.worker(burst=True).run()
    [process], [send] = spans("process"), spans("send")
    assert job.result(timeout=60) == process.context.span_id
    assert process.parent.span_id == send.context.span_id
    assert send.parent.span_id == request.get_span_context().span_id
    assert process.attributes["messaging.raftq.task"] == "traced"
    jobs.close()


def test_the_steps_of_a_flow_continue_the_senders_trace(node, spans):
    jobs = Jobs(node.url, queue_prefix=f"jobs-{next(_numbers)}.")
    task = jobs.task(name="traced")(lambda: None)
    with current("request") as request, jobs.flow() as flow:
        flow.add(task)
        flow.then(task)
    jobs.worker(burst=True).run()
    traces = [span.context.trace_id for span in spans("process")]
    assert traces == [request.get_span_context().trace_id] * 2
    assert not [span for span in spans("receive") if span.name.endswith("raftq-flows")]
    jobs.close()
