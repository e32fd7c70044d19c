"""The queue that takes another one's dead letters: what must hold when it is named."""

from metadata_driver import apply, create_groups, create_queue, do_group_work, new_machine

from raftq.broker.metadata import CreateQueue, DeleteQueue, Drop, UpdateQueue
from raftq.errors import Busy, InvalidArgument


def creation(name="orders", **config):
    return CreateQueue(name=name, config=config)


def test_the_dead_letter_queue_is_there_and_dead_letters_do_not_come_back():
    """Also where a queue was deleted that others name, and is made again."""
    machine = new_machine()
    create_groups(machine)

    def refusal(command):
        reply = apply(machine, command)
        assert isinstance(reply, InvalidArgument)
        return str(reply)

    assert "no such queue" in refusal(creation(dead_letter_queue="graveyard"))
    assert "no such queue" in refusal(creation(dead_letter_queue=["orders"]))
    assert "come back" in refusal(creation(dead_letter_queue="orders"))
    create_queue(machine, "end", dead_letter_queue=[])
    create_queue(machine, "graveyard", dead_letter_queue="end")
    create_queue(machine, "orders", dead_letter_queue="graveyard")
    assert "larger ones" in refusal(creation("films", dead_letter_queue="end", max_message_bytes=2**21))
    for name, to in (("end", "orders"), ("graveyard", "orders"), ("end", "end")):
        config = {"dead_letter_queue": to}
        assert "come back" in refusal(UpdateQueue(name=name, config=config, expected_version=1))
    apply(machine, DeleteQueue(name="graveyard", force=True))
    changed = UpdateQueue(name="end", config={"dead_letter_queue": "orders"}, expected_version=1)
    assert isinstance(apply(machine, changed), Busy)
    do_group_work(machine, (Drop,))
    assert "come back" in refusal(creation("graveyard", dead_letter_queue="orders"))
    # What is missing now was there when it was set: other changes are still possible.
    config = {"dead_letter_queue": "graveyard", "delivery_limit": 9}
    changed = UpdateQueue(name="orders", config=config, expected_version=1)
    assert apply(machine, changed).state == "updating"
