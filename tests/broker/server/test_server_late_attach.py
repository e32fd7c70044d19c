"""A session that is attached after its connection has ended gets the usual time to reattach."""

from unittest.mock import Mock

import pytest

from raftq.base.wire import cbor
from raftq.broker.server.connection.sessions import AttachedSessions


@pytest.mark.parametrize("goodbye", [False, True])
def test_only_a_goodbye_requeues_at_once(goodbye):
    handler = Mock(has_ended=lambda *_: False, reattach_us=lambda _: 1_000_000)
    sessions = AttachedSessions(handler)
    sessions.said_goodbye = goodbye
    sessions.close()
    sessions.attached({"group": 1, "session": 7}, (cbor.encode({"attachment": 2}),))
    if not goodbye:
        handler.requeue.assert_not_called()
        seconds, requeue = handler.later.call_args.args
        assert seconds == 1
        requeue()
    handler.requeue.assert_called_once_with(1, 7, 2, goodbye=goodbye)
