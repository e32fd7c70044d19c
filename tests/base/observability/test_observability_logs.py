"""How records read under an application's logging configuration, and under raftq's own."""

import io
import json
import logging
import re

import pytest
import structlog

from raftq.base.observability import logs
from raftq.embedded import Node

log = logs.logger("raftq.test")


@pytest.fixture
def stream():
    """What the handler of `logging.basicConfig(level=logging.INFO)` would write."""
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
    logging.getLogger("raftq").setLevel(logging.INFO)
    logging.root.addHandler(handler)
    yield handler.stream
    logging.root.removeHandler(handler)


def log_failures():
    try:
        raise ValueError("boom")
    except ValueError as error:
        log.exception("failed", kind=3)
        raised = error
    log.error("failed", kind=3, exc_info=raised)


def test_an_embedded_node_logs_plain_lines_and_configures_nothing(stream, tmp_path):
    own = logging.getLogger("raftq")
    before = (logging.root.handlers[:], own.handlers[:], own.propagate, structlog.get_config())
    with Node(data=tmp_path) as node:
        node.ready()
    assert "INFO:raftq.host:leading group=0 term=1\n" in stream.getvalue()
    assert "{'" not in stream.getvalue()
    assert (logging.root.handlers, own.handlers, own.propagate, structlog.get_config()) == before


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("jobs", "jobs"),
        ("100%s", "100%s"),
        (None, "None"),
        ("", "''"),
        ("a user=root", "'a user=root'"),
        ("a\nERROR:forged", r"'a\nERROR:forged'"),
        ("\x1b[2J\u2028\udc80", r"'\x1b[2J\u2028\udc80'"),
        (OSError("a\nb"), r"'a\nb'"),
    ],
    ids=ascii,
)
def test_a_value_cannot_forge_a_field_or_a_line(stream, value, shown):
    log.info("queue created", queue=value, partitions=2)
    assert stream.getvalue() == f"INFO:raftq.test:queue created queue={shown} partitions=2\n"


def test_an_exception_follows_its_line_as_one_traceback(stream):
    log_failures()
    record = r"ERROR:raftq.test:failed kind=3\nTraceback .*\n(  .*\n)+ValueError: boom\n"
    assert re.fullmatch(record * 2, stream.getvalue())


def test_the_text_format_of_a_node_process(capsys):
    logs.configure()
    log.info("leading", group=0)
    log_failures()
    first, rest = capsys.readouterr().err.split("\n", 1)
    assert re.fullmatch(r"\S+Z \[info +\] leading +\[raftq.test\] group=0", first)
    assert rest.count("ValueError: boom") == 2


def test_the_json_format_of_a_node_process(capsys):
    logs.configure(json=True)
    log_failures()
    first, second = map(json.loads, capsys.readouterr().err.splitlines())
    for record in (first, second):
        assert record.pop("timestamp").endswith("Z")
        assert record.pop("exception").endswith("ValueError: boom")
        assert record == {"event": "failed", "kind": 3, "level": "error", "logger": "raftq.test"}


def test_a_record_is_what_structlog_would_have_made(caplog):
    """Applications format records with structlog's `ProcessorFormatter`."""
    processors = [
        structlog.stdlib.add_logger_name,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
        structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
    ]
    reference = structlog.stdlib.BoundLogger(logging.getLogger("raftq.test"), processors, {})
    for each in (log, reference):
        each.warning("failed", kind=3, exc_info=ValueError("boom"))
    formatter = structlog.stdlib.ProcessorFormatter(processor=structlog.processors.JSONRenderer())
    ours, theirs = (re.sub(r"[\d.]+", "0", formatter.format(each)) for each in caplog.records)
    assert ours == theirs
