"""`ConsumerInfo`, the result of `AsyncClient.consumers`, and how it is read from a node's reply."""

from dataclasses import dataclass

from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerInfo:
    """One client that receives from a subscription. Without messages in flight, it has None for the oldest.

    Attributes:
        name: The `name` of the client. One that no node knows is "session N", or "an SQS or lease client".
        process: Its program, host and pid, or else its address; empty if no node knows it.
        in_flight: The messages that it has received and not settled, including prefetched ones.
        is_waiting: Whether it is waiting for more.
        oldest_position: The `(partition, offset)` of the oldest message that it has in flight.
        oldest_key: The key of that message; None if it has none, or the node cannot read it.
        oldest_age: Seconds since that message was published.
        oldest_held_for: Seconds since it was delivered.
        cluster: For a federated queue, the cluster that has that message.
    """

    name: str
    process: str
    in_flight: int
    is_waiting: bool
    oldest_position: tuple[int, int] | None = None
    oldest_key: bytes | None = None
    oldest_age: float | None = None
    oldest_held_for: float | None = None
    cluster: str | None = None


def consumer_of(row: ops.ListedConsumer) -> ConsumerInfo:
    oldest = row["oldest"]
    return ConsumerInfo(
        name=row["name"],
        process=row["process"],
        in_flight=row["in_flight"],
        is_waiting=row["is_waiting"],
        oldest_position=(oldest["partition"], oldest["offset"]) if oldest else None,
        oldest_key=oldest["key"] if oldest else None,
        oldest_age=oldest["age_us"] / SECOND_US if oldest else None,
        oldest_held_for=oldest["held_us"] / SECOND_US if oldest else None,
    )
