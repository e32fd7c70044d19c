"""`raftq send` against a real node: all input is sent or named, and a failure can be resumed."""

import base64
import io
import json
import logging
import re
import time
from contextlib import nullcontext
from itertools import count
from pathlib import Path

import pytest

from raftq.base.limits import MIB
from raftq.cli.messages import send_input
from raftq.cli.messages.send_input import parse_message
from raftq.embedded import Node

NUMBERS = count()
LINES, BAD = 60, 41
DOCS = Path(__file__).parents[2] / "docs" / "guide" / "queues.md"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    logging.disable()  # The node's log would mix with the command's standard error.
    try:
        with Node(data=tmp_path_factory.mktemp("send"), groups=2) as node:
            node.ready()
            yield node
    finally:
        logging.disable(logging.NOTSET)


@pytest.fixture(scope="module")
def library(node):
    with node.client(timeout=60) as client:
        yield client


@pytest.fixture
def queue(node, library, run):
    """Creates a queue. Returns its name, and a function that runs `raftq send` on it."""

    def create(**options):
        name = f"q{next(NUMBERS)}"
        library.create_queue(name, **options)

        def send(data, *arguments, timeout=60):
            return run("send", name, *arguments, "--url", node.url, "--timeout", timeout, input=data)

        return name, send

    return create


def stored(library, name):
    partitions = range(library.get_queue(name).partitions)
    return [each for p in partitions for each in library.reader(name, partition=p, follow=False, skip_duplicates=False)]


def numbers(library, name):
    return sorted(int(message.body) for message in stored(library, name))


def json_lines(*objects):
    return "".join(json.dumps(each) + "\n" for each in objects)


def test_send_options_are_honored_in_any_spelling(queue, library):
    name, send = queue(priorities=3, dedup_window=300)
    lines = json_lines(
        {"Body": "low", "KEY": "k", "Header": {"a": 1}, "delay": None, "Timestamp": 1e9},
        {"body": "high", "Priority": "2", "dedupId": 7, "ACKS": "Leader"},
        {"body": "repeated", "Dedup-ID": "7"},
        {"body": "later", "Delay": "1h"},
        {"body": "later", "AT": "2035-01-01T00:00Z", "ttl": "1000d"},
        {"body": "expired", "TTL": "1ms", "deliverAt": 10**9},
    )
    said = send(lines, "--from-json").stderr
    assert said == f"sent 6 messages to {name}; 1 of them had been sent before\n"
    while (found := library.describe_queue(name)).ready > 2:
        time.sleep(0.05)
    assert found.delayed == 2
    high, low = library.receive(name, max_messages=9)
    assert (high.body, low.body, low.key, low.headers) == (b"high", b"low", b"k", {"a": 1})
    assert low.timestamp == 1e9


def test_objects_and_numbers_are_sent_as_written(queue, library):
    name, send = queue()
    body = '{"total": 12.50, "id": 12345678901234567890123, "ä": ["\\u00e4"]}'
    lines = f'{{"body": {body}, "key": 7}}\n{{"key": 1e3, "body": [] }}\n{{"body": "", "key": 0}}'
    assert send(lines, "--from-json").exit_code == 0
    expected = [(body.encode(), b"7"), (b"[]", b"1e3"), (b"", b"0")]
    assert [(each.body, each.key) for each in stored(library, name)] == expected


def test_the_documented_lines_are_sent(queue):
    name, send = queue(dedup_window=60)
    [lines] = re.findall(r"```json\n(.*?)```", DOCS.read_text(), re.DOTALL)
    assert send(lines, "--from-json").stderr == f"sent 2 messages to {name}\n"


@pytest.mark.parametrize(
    ("field", "advice"),
    [("dealy", "did you mean 'delay'?"), ("partition", "put it in body or headers"), ("\x1b[2J", "put it in body")],
)
def test_a_line_with_an_unknown_field_is_refused(queue, library, field, advice):
    name, send = queue()
    result = send(json_lines({"body": "a", field: None}, {"body": "b", field: 5}, {"body": "c"}), "--from-json")
    assert result.exit_code == 1
    assert f"line 2 is not a message (it has the unknown field {field!r}; {advice}" in result.stderr
    assert [each.body for each in stored(library, name)] == [b"a"]


def test_the_command_line_overrides_fields_and_says_so(queue, library):
    name, send = queue()
    line = json_lines({"body": "a", "key": "own", "at": "2035-01-01", "headers": {"a": 1, "b": 2}})
    said = send(line, "--from-json", "--key", "k", "--delay", 0, "-H", "a=x").stderr
    assert re.findall(r"warning: (\S+) overrides", said) == ["--key", "--header", "--delay"]
    [message] = library.receive(name)
    assert (message.key, message.headers) == (b"k", {"a": "x", "b": 2})


@pytest.mark.parametrize(
    "command", [("receive",), ("tail", "--start", "earliest", "--no-follow"), ("dead", "peek")], ids=" ".join
)
def test_printed_messages_are_sent_again_without_warnings(queue, library, node, run, command):
    source, _ = queue(delivery_limit=1)
    headers = {"a": b"\xff", "n": -1, "none": None, "yes": True}
    library.send(source, b"\xff", key=b"\xfe", headers=headers, timestamp=1.0)
    if "dead" in command:
        library.nack(library.receive(source, wait=30))
    printed = run(*command, source, "--json", "--url", node.url).stdout
    name, send = queue()
    assert send(printed, "--from-json").stderr == f"sent 1 message to {name}\n"
    [copy] = stored(library, name)
    assert (copy.body, copy.key, copy.headers) == (b"\xff", b"\xfe", headers)
    assert copy.timestamp > 1


def keyed(number):
    return json.dumps({"body": str(number), "key": number}).encode()


def plain(number):
    return b"%d" % number


def assert_resumes(library, name, send, make, bad, *arguments, encode=bytes):
    """The lines before the bad one are stored, and the advice stores the others."""
    lines = [make(number) for number in range(1, LINES + 1)]
    broken = [*lines[: BAD - 1], bad, *lines[BAD:]]
    result = send(encode(b"\n".join(broken)), *arguments)
    assert result.exit_code == 1
    assert numbers(library, name) == list(range(1, BAD))
    assert f"repeat the command with --start-line {BAD}" in result.stderr
    assert "sent too" not in result.stderr
    assert send(encode(b"\n".join(lines)), *arguments, "--start-line", BAD).exit_code == 0
    assert numbers(library, name) == list(range(1, LINES + 1))
    return result.stderr


@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        (b"{oops", "invalid JSON at column 2"),
        (b"[{}]", "it is an array"),
        (b'{"body": 1}', "body must be a string, an object or an array, not a number"),
        (b'{"key": "a"}', "its body is missing"),
        (b'{"body": {"a": NaN}}', "JSON has no NaN"),
        (b'{"body": "a", "body": "b"}', "both 'body' and 'body'"),
        (b'{"body": "a", "key": "k", "Key": "l"}', "both 'key' and 'Key'"),
        (b'{"body": "a", "key": true}', "key must be a string or a number, not true"),
        (b'{"body": "\xe4"}', "not UTF-8"),
        (b'{"body": "a", "headers": {"n": 1.5}}', "header 'n'"),
        (b'{"body": "a", "headers": {"n": 1%s}}' % (b"0" * 30), "more than 64 bits"),
        (b'{"body": "a", "key": "%s"}' % (b"k" * 2_000), "at most 1024 bytes"),
        (b'{"body": "%s"}' % (b"x" * 101), "too large"),
        (b'{"body": "a", "delay": "soon"}', "delay is a number of seconds"),
        (b'{"body": "a", "delay": "1s", "at": "2035-01-01"}', "not both"),
        (b'{"body": "a", "at": 3600}', "ambiguous"),
        (b'{"body": "a", "ttl": 0}', "ttl must be"),
        (b'{"body": "a", "ttl": 60000}', "ttl 60000 needs a unit"),
        (b'{"body": "a", "delay": "5"}', "delay 5 needs a unit"),
        (b'{"body": "a", "at": 47841}', "ambiguous"),
        (b'{"body": "a", "at": 47841.75}', "ambiguous"),
        (b'{"body": "a", "at": 1924365600000}', "ambiguous"),
        (b'{"body": "a", "priority": true}', "priority must be"),
        (b'{"body": "a", "priority": 1}', "no priorities"),
        (b'{"body": "a", "dedup_id": "x"}', "dedup_window"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_exactly_the_lines_before_a_bad_json_line_are_stored(queue, library, bad, cause):
    name, send = queue(partitions=3, max_message_bytes=100)
    said = assert_resumes(library, name, send, keyed, bad, "--from-json")
    assert re.search(f"line {BAD}.*{re.escape(cause)}", said)


@pytest.mark.parametrize("arguments", [(), ("--raw",), ("--json",), ("--file", "-", "--lines")])
def test_exactly_the_lines_before_an_oversized_line_are_stored(queue, library, arguments):
    name, send = queue(partitions=3, max_message_bytes=20)
    said = assert_resumes(library, name, send, plain, b"x" * 21, *arguments)
    assert f"line {BAD}: a message of 21 bytes is too large" in said


def test_a_json_line_that_cannot_fit_the_queue_is_refused_unparsed(queue, library, monkeypatch):
    def parse_short(line, number):
        assert len(line) < MIB
        return parse_message(line, number)

    monkeypatch.setattr(send_input, "parse_message", parse_short)
    name, send = queue(partitions=3)
    said = assert_resumes(library, name, send, keyed, b'{"body": [%s{}]}' % (b"{}," * MIB), "--from-json")
    assert re.search(f"line {BAD} .*too large.* {MIB} bytes", said)


@pytest.mark.parametrize("limit", [MIB, 4 * MIB])
@pytest.mark.parametrize("form", ["escaped", "base64"])
def test_the_longest_json_line_of_a_message_that_fits_is_sent(queue, library, limit, form):
    name, send = queue(max_message_bytes=limit)
    body = bytes(limit)
    fields = {"body": body.decode()} if form == "escaped" else {"body_base64": base64.b64encode(body).decode()}
    result = send(json_lines(fields | {"headers": {"h": "\0" * 60_000}}), "--from-json")
    assert result.exit_code == 0, result.stderr
    assert [message.body == body for message in stored(library, name)] == [True]


class EndlessLine:
    """A stream without a line feed, which counts what is read."""

    def __init__(self, start, repeated):
        self._start = start
        self._repeated = repeated
        self.read_bytes = 0

    def fileno(self):
        raise io.UnsupportedOperation

    def read1(self, size):
        chunk = self._repeated * (size // len(self._repeated)) if self.read_bytes else self._start
        self.read_bytes += len(chunk)
        assert self.read_bytes < 200 * MIB, "it reads without a limit"
        return chunk


@pytest.mark.parametrize(
    ("arguments", "start", "repeated", "read_mib_max"),
    [
        (("--file", "-"), b"x", b"x", 17),
        ((), b"x", b"x", 17),
        (("--raw",), b"x", b"\\", 17),
        ((), "x".encode("utf-16"), "x".encode("utf-16-le"), 33),
        (("--from-json",), b'{"body": [', b"1,", 23),
        (("--from-json",), b'{"body": "', b"\\\\", 108),
    ],
    ids=["file", "lines", "raw", "utf-16", "json", "json escapes"],
)
def test_reading_stops_at_the_size_limit(queue, monkeypatch, arguments, start, repeated, read_mib_max):
    stream = EndlessLine(start, repeated)
    monkeypatch.setattr("raftq.cli.messages.send._open", lambda _file: nullcontext(stream))
    _, send = queue()
    assert send(None, *arguments).stderr.startswith("MessageTooLarge")
    assert stream.read_bytes <= read_mib_max * MIB


@pytest.mark.parametrize("read_bytes", [7, 4_096])
def test_exactly_the_lines_before_broken_utf16_are_stored(queue, library, monkeypatch, read_bytes):
    def encode(data):
        return data.decode().replace("!", "\udc00").encode("utf-16", "surrogatepass")

    monkeypatch.setattr("raftq.cli.messages.send_input.READ_BYTES", read_bytes)
    name, send = queue(partitions=3)
    said = assert_resumes(library, name, send, plain, b"a!", encode=encode)
    assert f"line {BAD}: the input starts like UTF-16" in said


def test_a_line_that_can_never_fit_the_queue_stops_the_lines_after_it(queue, library):
    name, send = queue(partitions=3, max_bytes=30_000)
    lines = [keyed(1), keyed(2), json.dumps({"body": "x" * 10_001}).encode(), *map(keyed, range(9))]
    result = send(b"\n".join(lines), "--from-json", "--json", timeout=3)
    assert [json.loads(line)["line"] for line in result.stdout.splitlines()] == [1, 2]
    error = json.loads(result.stderr)
    assert (error["error"], error["sent"], error["line"]) == ("QueueFull", 2, 3)
    assert numbers(library, name) == [1, 2]


def test_later_lines_that_another_partition_stored_are_listed(queue, library):
    name, send = queue(partitions=2, max_messages=8)
    keys = {library.send(name, b"0", key=key).partition: key.decode() for key in (b"a", b"b", b"d")}
    library.purge_queue(name)
    lines = json_lines(*({"body": "0", "key": keys[n == 5]} for n in range(7)))
    said = send(lines, "--from-json", timeout=3).stderr
    assert "--start-line 5, after removing the later lines that were sent too (6)" in said


def test_arguments_before_an_oversized_one_are_stored(queue, library):
    name, send = queue(max_message_bytes=5)
    result = send(None, "1", "2", "too long", "4")
    assert "message 3: a message of 8 bytes is too large" in result.stderr
    assert numbers(library, name) == [1, 2]


def test_resuming_keeps_the_numbers_of_dedup_ids(queue, library):
    name, send = queue(dedup_window=300)
    options = ("--from-json", "--dedup-id", "import")
    lines = [keyed(1), b"", keyed(2), b"", b"{oops", keyed(4)]
    assert "--start-line 5" in send(b"\n".join(lines), *options).stderr
    lines[4] = keyed(3)
    assert "before" not in send(b"\n".join(lines), *options, "--start-line", 5).stderr
    assert "4 of them had been sent before" in send(b"\n".join(lines), *options).stderr
    assert library.describe_queue(name).ready == 4


def test_the_rest_of_a_file_is_not_taken_for_its_start(queue, library):
    name, send = queue(dedup_window=300)
    send(b"1\n2\n", "--dedup-id", "import")
    assert "before" not in send(b"3\n4\n", "--dedup-id", "import").stderr
    assert numbers(library, name) == [1, 2, 3, 4]


def test_a_start_line_past_the_end_draws_a_warning(queue):
    _, send = queue()
    assert "past the end of the input (lines: 2)" in send(b"1\n2\n", "--start-line", 3).stderr
    assert "warning" not in send(b"1\n2\n", "--start-line", 2).stderr


def test_a_line_that_the_queue_refuses_is_reported_once(queue, caplog):
    _, send = queue()
    said = send(json_lines({"body": "1"}, {"body": "2", "priority": 1}), "--from-json").stderr
    assert (said + caplog.text).count("has no priorities") == 1


def test_an_endless_line_can_be_skipped(queue, library):
    name, send = queue()
    data = b"1\n" + b"x" * 2**25 + b"\n3\n"
    assert "--start-line 2" in send(data).stderr
    assert send(data, "--start-line", 3).exit_code == 0
    assert numbers(library, name) == [1, 3]
