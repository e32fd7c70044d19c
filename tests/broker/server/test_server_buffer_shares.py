"""Users and queues share the memory for responses, whatever their numbers of connections."""

from collections import deque

import pytest

from raftq.base.limits import KIB, MIB
from raftq.broker.server.response_memory import MemoryNeed, Reservation, ResponseMemory, ResponseRecipient

LIMIT = 128 * MIB
SMALL = 64 * KIB


class Budget:
    """A node's memory for responses. It also stands in for the event loop."""

    def __init__(self):
        self._callbacks = deque()
        self.call_soon = self._callbacks.append
        self.memory = ResponseMemory("n1", LIMIT, self)
        self.served = deque()

    def ask(self, size, *, user=1, queue="bulk", is_remote=False, recipient=None):
        """Reserve, by default on a new connection."""
        recipient = recipient or ResponseRecipient(self.memory, lambda: 0, disconnect=pytest.fail)
        reservation = Reservation(recipient, pytest.fail, user, queue)
        if reservation.take(MemoryNeed(size, size, is_remote), lambda: self.served.append(reservation)):
            self.served.append(reservation)
        self._settle()
        return reservation

    def finish_oldest(self):
        self.served.popleft().free()
        self._settle()

    def _settle(self):
        while self._callbacks:
            self._callbacks.popleft()()


@pytest.mark.parametrize("bulk_bytes", [SMALL, MIB, 5 * MIB, 16 * MIB])
@pytest.mark.parametrize(("queues", "user"), [(1, 1), (1_000, 2)])
def test_many_connections_or_queues_leave_room_for_others(bulk_bytes, queues, user):
    budget = Budget()
    for number in range(LIMIT // bulk_bytes + 10):
        budget.ask(bulk_bytes, queue=number % queues)
    assert budget.memory.waiting
    assert budget.ask(2 * MIB, user=user, queue="quiet").size
    assert budget.ask(SMALL, user=user, queue="quiet").size
    assert budget.memory.used <= LIMIT


@pytest.mark.parametrize("sizes", [[SMALL], [5 * MIB], [5 * MIB, MIB, 200 * KIB, SMALL]])
def test_slow_clients_on_dozens_of_queues_leave_room_for_their_users_quiet_queue(sizes):
    budget = Budget()
    budget.ask(LIMIT * 3 // 4)
    for queue in range(80):
        size = sizes[queue * len(sizes) // 80]
        while budget.ask(size, queue=queue).size:
            pass
    assert budget.ask(SMALL, queue="quiet").size
    assert budget.memory.used <= LIMIT


@pytest.mark.parametrize(("queues", "user"), [(1, 1), (50, 2)])
def test_many_connections_or_queues_get_no_more_turns(queues, user):
    budget = Budget()
    for number in range(50):
        budget.ask(20 * MIB, queue=number % queues)
    other = budget.ask(20 * MIB, user=user, queue="other")
    budget.finish_oldest()
    budget.finish_oldest()
    assert other.size


@pytest.mark.parametrize("path", ["client", "forwarded", "link"])
def test_a_large_response_gets_its_turn_among_endless_smaller_ones(path):
    budget = Budget()
    link = ResponseRecipient(budget.memory, lambda: 0) if path == "link" else None
    options = {"is_remote": path == "forwarded", "recipient": link}
    for _ in range(150):
        budget.ask(MIB, **options)
    large = budget.ask(LIMIT, queue="large", **options)
    for _ in range(150):
        if not large.size:
            budget.finish_oldest()
            budget.ask(MIB, **options)
    assert large.size
    assert budget.ask(SMALL, queue="quiet", **options).size
