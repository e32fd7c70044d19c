"""Counts the writes that this node has forwarded to one group's leader, and that have no response yet.

Admission control (`admission.py`) gives them a commit window of their own: a limit on the bytes in flight,
which follows the measured rate of responses. If the link is slower than the group, the leader always has
capacity, and without this window the writes would time out while they wait in the link.
"""

from collections.abc import Callable

from raftq.base.ids import GroupId, Micros
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.routing.request import Request
from raftq.errors import Busy
from raftq.log.host import CommitWindow


class ForwardedWrites:
    """The writes in flight to one leader, as a `WriteDestination`. `on_response` is called as each one ends."""

    pending_bytes = 0

    def __init__(
        self, node: str, group: GroupId, now: Callable[[], Micros], on_response: Callable[["ForwardedWrites"], None]
    ) -> None:
        self.window = CommitWindow()
        self.backlog_bytes = 0
        self.requests: set[Request] = set()
        self._node = node
        self._group = group
        self._now = now
        self._on_response = on_response

    def overloaded(self) -> Busy:
        return Busy(
            f"the link from node {self._node} to the leader of group {self._group} is full, or that "
            "leader is; slow down, or let clients reach the leader directly",
            retry_after=0.02,
        )

    def add(self, request: Request) -> None:
        """Count the request until its response."""
        size = len(request.body)
        sent = self.window.appended(self._now(), bytes_before=self.backlog_bytes, bytes_after=self.backlog_bytes + size)
        self.backlog_bytes += size
        self.requests.add(request)

        def answered(kind: int) -> None:
            self.backlog_bytes -= size
            self.requests.remove(request)
            if kind != FrameKind.ERROR:
                self.window.committed(sent, self._now() - sent.at)
            self._on_response(self)

        request.before_answer(answered)
