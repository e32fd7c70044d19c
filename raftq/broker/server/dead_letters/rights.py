"""Declares the checks of permissions and quotas that the dead-letter forwarder needs.

`access/forwarding.py`, which is in a higher layer, implements them.
"""

from typing import NamedTuple, Protocol

from raftq.broker.metadata import Queue


class QuotaCharge(NamedTuple):
    """What one batch of dead letters counts against the quotas of a user and a queue."""

    user: str
    queue: str
    messages: int
    size: int


class ForwardingRights(Protocol):
    """The rights and quotas of the user who set up a queue's forwarding."""

    async def confirm(self, source: Queue) -> None: ...

    def check(self, source: Queue, target: str) -> str | None: ...

    def batch_limits(self, user: str | None, target: str, limits: list[int]) -> list[int]: ...

    def reserve(self, charge: QuotaCharge) -> None: ...

    def settle(self, charge: QuotaCharge, *, has_arrived: bool) -> None: ...
