"""Declares the checks of permissions and quotas that the dead-letter forwarder needs.

`access/forwarding.py`, which is in a higher layer, implements them.
"""

from typing import NamedTuple, Protocol

from raftq.broker.metadata import Queue


class QuotaCharge(NamedTuple):
    """What one batch counts against the quotas, from its admission until its outcome is known."""

    user: str
    queue: str
    messages: int
    size: int
    creator: str | None
    """The creator of the queue, if that user has a limit on stored bytes."""
    stored_bytes: int


class ForwardingRights(Protocol):
    """The rights and quotas of the user who set up a queue's forwarding."""

    async def confirm(self, source: Queue) -> None: ...

    def check(self, source: Queue, target: str) -> str | None: ...

    def batch_limits(self, user: str | None, target: str, limits: list[int]) -> list[int]: ...

    def reserve(self, user: str, target: str, data: bytes) -> QuotaCharge: ...

    def settle(self, charge: QuotaCharge, *, has_arrived: bool) -> None: ...
