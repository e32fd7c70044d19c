"""Reads the result of `AsyncClient.consumers` from a node's reply."""

from raftq.base.wire import operations as ops
from raftq.client.ports import SECOND_US
from raftq.client.results import ConsumerInfo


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
