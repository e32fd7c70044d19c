"""The real Sentry SDK, with a transport that writes its events to a file."""

import json
import logging
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport


class FileTransport(Transport):
    """Like the real one, it loses what has not been flushed when the process ends."""

    def __init__(self, path):
        super().__init__()
        self._path = Path(path)
        self._events = []

    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            self._events.append(event)

    def flush(self, timeout, callback=None):
        with self._path.open("ab", buffering=0) as file:
            while self._events:
                file.write(json.dumps(self._events.pop(0)).encode() + b"\n")


def start_sentry(path):
    """Logged errors make events too, as they do by default before version 3."""
    sentry_sdk.init(
        transport=FileTransport(path),
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        auto_enabling_integrations=False,
        release="test",
    )


def read_events(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def summary(event):
    """The event's task, the id of its job, and the class of its error."""
    assert "exception" in event, event["logentry"]
    error = event["exception"]["values"][-1]["type"]
    return event["transaction"], event["tags"].get("job_id", ""), error
