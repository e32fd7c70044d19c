"""Malformed, oversized and slow requests; TLS, health, metrics and usage records."""

import asyncio
import json
import re
import socket
import ssl
import tracemalloc
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse
from urllib.request import urlopen

import pytest
from gateway_support import Site, bodies, create, http, receive, send, until
from prometheus_client import parser as text_parser
from prometheus_client.openmetrics import parser as openmetrics_parser

import raftq
from raftq.base.env.tls import certificates
from raftq.base.observability.admin_port import METRICS_TYPE
from raftq.gateway import protocol, usage_log
from raftq.gateway.settings import read_key_file
from raftq.gateway.sqs.publishing import SqsPublisher


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        yield site


@pytest.fixture(scope="module")
def endpoint(site):
    return site.gateway(public_url="https://queues.example/")


def head(extra=b"", path=b"/", operation=b"ListQueues"):
    return (
        b"POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-amz-json-1.0\r\n"
        b"X-Amz-Target: AmazonSQS.%s\r\n%s\r\n" % (path, operation, extra)
    )


def post(body, **options):
    return head(b"Content-Length: %d\r\n" % len(body), **options) + body


def dial(endpoint):
    return socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2])), timeout=20)


def exchange(endpoint, data):
    with dial(endpoint) as connection, HTTPResponse(connection) as response:
        connection.sendall(data)
        response.begin()
        return response.status, response.read()


CHUNKED = b"Transfer-Encoding: chunked\r\n"
REQUESTS = {
    "chunked": (200, head(CHUNKED) + b"2\r\n{}\r\n0\r\n\r\n"),
    "length and chunked": (400, head(b"Content-Length: 2\r\n" + CHUNKED) + b"{}"),
    "two lengths": (400, head(b"Content-Length: 2\r\nContent-Length: 3\r\n") + b"{}"),
    "huge chunk size": (400, head(CHUNKED) + b"1" + b"0" * 16 + b"\r\n"),
    "bare LF": (400, head().replace(b"\r", b"")),
    "folded header": (400, head(b"A: b\r\n c\r\n")),
    "long header": (431, head(b"A: " + b"b" * 17_000 + b"\r\n")),
    "endless header": (431, b"POST / HTTP/1.1\r\nA: " + b"b" * 10**6),
    "endless trailer": (431, head(CHUNKED) + b"0\r\nA: " + b"b" * 10**5),
    "many headers": (431, head(b"A: b\r\n" * 1000)),
    "long URL": (414, head(path=b"/" * 9000)),
    "long method": (400, b"A" * 10**6),
    "absolute URI": (400, head(path=b"http://localhost/")),
    "HTTP/2": (400, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
    "upgrade": (400, head(b"Connection: upgrade\r\nUpgrade: websocket\r\n")),
    "declared size": (413, head(b"Content-Length: 99999999\r\nExpect: 100-continue\r\n")),
    "actual size": (413, head(CHUNKED) + b"ffffff\r\n" + b" " * 5_000_000),
    "gzip": (415, head(b"Content-Encoding: gzip\r\n")),
    "content type": (415, head().replace(b"application/x-amz-json-1.0", b"text/plain")),
    "query protocol": (400, head().replace(b"x-amz-json-1.0", b"x-www-form-urlencoded")),
    "dots in path": (404, head(path=b"/%2e%2e/%00")),
    "query string": (404, head(path=b"/?a=b")),
    "preflight": (405, head(b"Origin: null\r\n").replace(b"POST", b"OPTIONS")),
    "unknown host": (421, head().replace(b"localhost", b"other.example")),
    "public host": (200, head().replace(b"localhost", b"queues.example")),
    "two hosts": (400, head(b"Host: b\r\n")),
    "operation": (400, head(operation=b"Nothing")),
    "nesting": (400, post(b'{"MaxResults":' + b"[" * 10**5)),
    "NaN": (400, post(b'{"MaxResults":NaN}')),
    "infinite": (400, post(b'{"MaxResults":1e999}')),
    "long integer": (400, post(b'{"MaxResults":' + b"9" * 10**6 + b"}")),
    "duplicate key": (400, post(b'{"MaxResults":1,"MaxResults":2}')),
    "unknown field": (400, post(b'{"Other":1}')),
    "surrogate": (400, post(rb'{"QueueNamePrefix":"\ud800"}')),
    "not UTF-8": (400, post(b'{"QueueNamePrefix":"\xff"}')),
    "UTF-16": (400, post("{}".encode("utf-16"))),
    "live": (200, b"GET /health/live HTTP/1.0\r\n\r\n"),
    "ready": (200, b"GET /health/ready HTTP/1.0\r\n\r\n"),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_status(endpoint, name, caplog):
    status, data = REQUESTS[name]
    assert exchange(endpoint, data)[0] == status
    assert exchange(endpoint, head())[0] == 200
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("data", [b"", b"\r\n", head()[:30], post(b"{}")[:-1]], ids=len)
def test_a_slow_request_times_out(endpoint, monkeypatch, data):
    monkeypatch.setattr(protocol, "REQUEST_SECONDS", 0.1)
    assert exchange(endpoint, data)[0] == 408


def test_a_long_poll_is_not_a_slow_request(site, endpoint, monkeypatch):
    create(site.sqs(endpoint), "empty")
    monkeypatch.setattr(protocol, "REQUEST_SECONDS", 0.8)
    poll = post(b'{"QueueUrl":"empty","WaitTimeSeconds":1}', operation=b"ReceiveMessage")
    assert exchange(endpoint, poll) == (200, b"{}")


@pytest.mark.parametrize("step", [1, 10_000])
@pytest.mark.parametrize("protocol_name", [b"h2c", b"TLS/1.2"])
def test_an_upgrade_offer_is_ignored(site, endpoint, protocol_name, step):
    create(site.sqs(endpoint), "offered")
    offer = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: %s\r\n" % protocol_name
    body, options = b'{"QueueName":"offered"}', {"operation": b"GetQueueUrl"}
    data = (
        head(offer + b"Content-Length: %d\r\n" % len(body), **options) + body
        + head(offer + CHUNKED, **options) + b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        + b"GET /health/live HTTP/1.1\r\nHost: gateway\r\n%s\r\n" % offer
        + head(b"Connection: close\r\n", operation=b"Nothing")
    )  # fmt: skip
    with dial(endpoint) as connection, connection.makefile("rb") as stream:
        for start in range(0, len(data), step):
            connection.sendall(data[start : start + step])
        replies = stream.read()
    assert re.findall(rb"HTTP/1.1 (\d+)", replies) == [b"200", b"200", b"200", b"400"]
    assert replies.count(b"/offered") == 2


def test_deep_pipelining_closes_the_connection(endpoint):
    with pytest.raises(ConnectionError):
        exchange(endpoint, head() * 1000)


def test_overload_is_refused(endpoint, monkeypatch):
    def status(size):
        return exchange(endpoint, post(b"{}".ljust(size)))[0]

    with ExitStack() as uploads:
        for _ in range(18):
            uploads.enter_context(dial(endpoint)).sendall(post(bytes(4_000_000))[:-1])
        until(lambda: status(40_000) == 503)
        assert status(4_000) == 200
    until(lambda: status(40_000) == 200)
    monkeypatch.setattr(protocol, "MAX_CONNECTIONS", 0)
    assert exchange(endpoint, head())[0] == 503


def test_stalled_sends_keep_one_copy_and_hold_up_no_other_queue(site, endpoint, monkeypatch):
    async def publish_later(self, client, queue, messages):
        if queue.name == "stalled":
            stalled.append(queue)
            await asyncio.wrap_future(resumed)
        return await publish(self, client, queue, messages)

    def large_send(queue):
        url = create(site.sqs(endpoint), queue)
        fields = {"QueueUrl": url, "MessageBody": "x" * 1_000_000 + "\N{GRINNING FACE}"}
        return post(json.dumps(fields).encode(), operation=b"SendMessage")

    stalled, resumed, publish = [], Future(), SqsPublisher.publish
    monkeypatch.setattr(SqsPublisher, "publish", publish_later)
    request = large_send("stalled")
    with ExitStack() as stack:
        stack.callback(resumed.cancel)
        stack.callback(tracemalloc.stop)
        connections = [stack.enter_context(dial(endpoint)) for _ in range(64)]
        tracemalloc.start()
        for connection in connections:
            connection.sendall(request)
        until(lambda: len(stalled) == len(connections))
        assert tracemalloc.get_traced_memory()[0] < 1.5 * len(connections) * len(request)
        tracemalloc.stop()
        assert exchange(endpoint, large_send("moving"))[0] == 200
        resumed.set_result(None)
        assert {connection.recv(12) for connection in connections} == {b"HTTP/1.1 200"}


def test_an_abandoned_long_poll_takes_no_message(site, endpoint):
    sqs = site.sqs(endpoint)
    url = create(sqs, "polled")
    assert url == "https://queues.example/000000000000/polled"
    poll = post(b'{"QueueUrl":"polled","WaitTimeSeconds":20}', operation=b"ReceiveMessage")
    with raftq.Client(site.url) as native:
        with dial(endpoint) as connection:
            connection.sendall(poll)
            until(lambda: native.describe_queue("polled").outlook.waiting_consumers)
        until(lambda: not native.describe_queue("polled").outlook.waiting_consumers, seconds=10)
    send(sqs, url, "x")
    assert bodies(receive(sqs, url)) == ["x"]


@pytest.mark.parametrize(
    ("accept", "content_type"),
    [
        (None, METRICS_TYPE),
        ("*/*", METRICS_TYPE),
        ("text/plain;version=0.0.4", METRICS_TYPE),
        ("text/plain;version=nonsense, ;;,application/openmetrics-text;version=", None),
        ("application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5", "application/openmetrics-text"),
    ],
)
def test_metrics_have_the_format_that_was_asked_for(site, accept, content_type):
    endpoint = site.gateway()
    create(site.sqs(endpoint), "formats")
    reply = http("GET", f"{endpoint}/metrics", headers={"Accept": accept} if accept else {})
    served = reply.headers["Content-Type"]
    assert content_type is None or served.startswith(content_type)
    parser = openmetrics_parser if "openmetrics" in served else text_parser
    families = {family.name for family in parser.text_string_to_metric_families(reply.text)}
    assert {"raftq_gateway_ready", "raftq_gateway_requests", "raftq_gateway_request_seconds"} <= families


def test_metrics_and_usage_records(site, tmp_path, monkeypatch):
    monkeypatch.setattr(usage_log, "FLUSH_SECONDS", 0.01)
    endpoint = site.gateway(usage_log=tmp_path / "usage")
    sqs = site.sqs(endpoint)
    send(sqs, create(sqs, "counted"), "a", "b")
    _, metrics = exchange(endpoint, b"GET /metrics HTTP/1.0\r\n\r\n")
    assert b'raftq_gateway_messages_total{operation="SendMessageBatch"} 2.0' in metrics
    assert b"counted" not in metrics
    [line] = until(lambda: (tmp_path / "usage").read_text().splitlines()[1:])
    assert {"queue": "counted", "requests": 1, "messages": 2}.items() <= json.loads(line).items()


@pytest.mark.parametrize("secure", [False, True])
def test_idle_sockets_make_room(site, tmp_path, monkeypatch, secure):
    certificates.create(tmp_path, ["127.0.0.1"], 30)
    files = {"tls_cert": tmp_path / "node.pem", "tls_key": tmp_path / "node.key"}
    endpoint = site.gateway(**files if secure else {})
    monkeypatch.setattr(protocol, "MAX_CONNECTIONS", 5)
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    with ExitStack() as stack:
        idle = [stack.enter_context(dial(endpoint)) for _ in range(20)]
        with urlopen(f"{endpoint}/metrics", context=context) as response:
            page = response.read().decode()
        with suppress(ConnectionResetError):
            assert idle[0].recv(1) == b""
    assert 'raftq_gateway_connections_refused_total{reason="evicted"} 16.0' in page
    assert ("raftq_tls_certificate_expiry_timestamp_seconds" in page) == secure


def test_tls_with_a_replaced_certificate(site, tmp_path):
    live, new = tmp_path / "live", tmp_path / "new"
    for directory in (live, new):
        certificates.create(directory, ["127.0.0.1"], 30)
    endpoint = site.gateway(tls_cert=live / "node.pem", tls_key=live / "node.key")
    url = create(site.sqs(endpoint, verify=str(live / "ca.pem")), "secure")
    assert url.startswith("https://127.0.0.1:")
    for name in ("node.pem", "node.key"):
        (new / name).replace(live / name)
    assert create(site.sqs(endpoint, verify=str(new / "ca.pem")), "secure") == url
    certificates.issue(live, ["127.0.0.1"], -0.01)
    sqs = site.sqs(endpoint, verify=str(new / "ca.pem"))
    send(sqs, url, "x" * 900_000)
    assert bodies(receive(sqs, url)) == ["x" * 900_000]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_key_file(tmp_path, encoding):
    path = tmp_path / "keys"
    path.write_text(f"# keys\r\n{'AA' * 32}\r\n\r\n q = {'bb' * 32} # old", encoding)
    assert read_key_file(path) == {"*": [b"\xaa" * 32], "q": [b"\xbb" * 32]}
    path.write_text("abcdef" * 10, encoding)
    with pytest.raises(raftq.InvalidArgument, match="line 1") as caught:
        read_key_file(path)
    assert "abcdef" not in str(caught.value)
    for variable in "KEY", "RAFTQ_ENCRYPTION_KEYS":
        path.write_text(f"{variable}={'ab' * 32}", encoding)
        with pytest.raises(raftq.InvalidArgument, match=f"remove `{variable}=`") as caught:
            read_key_file(path)
        assert "abab" not in str(caught.value)
