"""Error text in the client's log lines cannot forge a line or control a terminal."""

import asyncio

import pytest

import raftq
from raftq.client.environment import real_outside
from raftq.client.transport.retry import Reconnector


@pytest.mark.parametrize(
    ("text", "shown"),
    [("node 'né' is down", "node 'né' is down"), ("down\nERROR forged\x1b[2J", r"'down\nERROR forged\x1b[2J'")],
)
def test_an_outage_is_logged_as_printable_text(text, shown, caplog):
    errors = [raftq.ConnectionFailed(text)]

    async def request():
        if errors:
            raise errors.pop()

    asyncio.run(Reconnector(real_outside(), "q", enabled=True).run(request))
    assert caplog.messages[0] == f"queue 'q' is unavailable, retrying: {shown}"
