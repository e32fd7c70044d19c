"""Holds the encoded messages of separate sends, until they are routed to the parts of a federated queue."""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.client.options import MessageExtras
from raftq.client.producing.encoding import Envelope, MessageColumns


class SingleMessages(NamedTuple):
    """Messages that each come from a call of their own, so that one's refusal must fail no other."""

    bodies: list[bytes]
    envelopes: list[Envelope]

    def routes(self) -> Sequence[bytes | None] | None:
        """Return what selects each message's cluster: its key, or else its dedup id."""
        routes = [each.key or each.extras.dedup for each in self.envelopes]
        return routes if any(routes) else None

    def between(self, start: int, stop: int) -> "SingleMessages":
        return SingleMessages(self.bodies[start:stop], self.envelopes[start:stop])

    def at(self, positions: Sequence[int]) -> "SingleMessages":
        bodies = [self.bodies[position] for position in positions]
        return SingleMessages(bodies, [self.envelopes[position] for position in positions])


EncodedMessages = MessageColumns | SingleMessages


def first_envelope(messages: EncodedMessages) -> Envelope:
    if isinstance(messages, SingleMessages):
        return messages.envelopes[0]
    extras = MessageExtras(
        time=messages.times[0] if messages.times else 0,
        due=messages.due[0] if messages.due else 0,
        priority=messages.priorities[0] if messages.priorities else 0,
        dedup=messages.dedup[0] if messages.dedup else None,
    )
    shared = messages.shared
    if messages.expire:
        shared = shared._replace(ttl_us=messages.expire[0])
    return Envelope(
        key=messages.keys[0] if messages.keys else b"",
        headers=messages.headers[0] if messages.headers else b"",
        extras=extras,
        shared=shared,
    )
