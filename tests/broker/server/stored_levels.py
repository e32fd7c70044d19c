"""Makes a node write logs of an old feature level, for tests of what it does with such stored data."""

from contextlib import contextmanager
from unittest.mock import patch

from raftq.broker.server.controller.level_activation import activation


@contextmanager
def logs_held_at(level, *, groups):
    """No leader raises one of these groups above `level` during the block."""

    def held(group, agreed):
        return activation(group, level if group.group in groups else agreed)

    with (
        patch("raftq.broker.server.node.activation", held),
        patch("raftq.broker.server.controller.reconcile.activation", held),
    ):
        yield
