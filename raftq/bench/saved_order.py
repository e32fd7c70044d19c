"""The aggregate that the benchmark in `application_costs.py` saves with the `eventsourcing` library.

It has a module of its own, because the library finds it by its module's name.
"""

from eventsourcing.domain import Aggregate, event


class Order(Aggregate):
    """A list of items, with an event for each."""

    def __init__(self) -> None:
        self.items: list[str] = []

    @event("Added")
    def add(self, item: str) -> None:
        self.items.append(item)
