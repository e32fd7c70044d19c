"""A change of a delivery rate neither refills a bucket nor forgets what it has earned."""

import pytest
from queue_fair_keys import Keyed
from queue_world import copy_of

pytestmark = pytest.mark.parametrize("option", ["delivery_rate", "delivery_rate_per_key"])


@pytest.mark.parametrize("key", ["a", "-"])
def test_lowering_a_rate_in_steps_delivers_no_new_bursts(option, key):
    world = Keyed(**{option: 20})
    world.send(key * 200)
    assert world.work() == key * 20
    for rate in range(19, 9, -1):
        world.update(**{option: rate})
        assert world.work() == ""
    world.machine = copy_of(world.machine)
    world.tick(0.55)
    assert world.work() == key * 5


def test_unspent_tokens_stay(option):
    world = Keyed(**{option: 10})
    world.send("a" * 50)
    assert world.work(4) == "aaaa"
    world.update(**{option: 8})
    assert world.work() == "aaaa"


def test_frequent_changes_do_not_starve_a_slow_rate(option):
    world = Keyed(**{option: "6/m"})
    world.send("a" * 50)
    delivered = ""
    for second in range(35):
        world.update(**{option: f"{360 + second % 2}/h"})
        delivered += world.work()
        world.tick(1)
    assert delivered == "aaaa"


def test_a_higher_rate_shortens_the_wait(option):
    world = Keyed(**{option: "1/h"})
    world.send("aaa")
    assert world.work() == "a"
    world.update(**{option: 1})
    assert world.work() == ""
    world.tick(1)
    assert world.work() == "a"
