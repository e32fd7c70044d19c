"""Equal sets give one key and one dedup id, in whichever order a process iterates over them."""

from dataclasses import dataclass

import jobs_world as world
import pytest

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster


@dataclass
class Booking:
    seats: set[int]


@pytest.mark.parametrize(
    ("annotation", "build"),
    [(set[int], set), (frozenset[int], frozenset), (Booking, lambda seats: Booking(set(seats)))],
    ids=["set", "frozenset", "field"],
)
def test_the_order_of_a_set_changes_no_key_or_id(jobs, client, prefix, annotation, build):
    @jobs.task(name="reserve", queue="keyed", key="{seats}")
    def reserve(seats: annotation): ...

    @jobs.task(name="bill", dedup_id="{seats}")
    def bill(seats: annotation): ...

    # These numbers collide in a small hash table, so the order of insertion decides.
    values = [build([0, 64]), build([64, 0]), build([0, 65])]
    assert repr(values[0]) != repr(values[1])
    for value in values:
        reserve.enqueue(value)
    keys = [message.key for message in client.reader(f"{prefix}keyed", follow=False)]
    ids = [bill.enqueue(value).id for value in values]
    assert keys[0] == keys[1] != keys[2]
    assert ids[0] == ids[1] != ids[2]
