"""The arguments of an encrypted job never reach its `on_failure` in the clear."""

import os

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

cluster, client, prefix, create = world.cluster, world.client, world.prefix, world.create

pytestmark = pytest.mark.cluster


def test_a_queue_that_is_replaced_without_encryption_gets_nothing(create, client, prefix, caplog):
    target = f"{prefix}notes"
    keys = {"*": os.urandom(32)}
    jobs = create(queue_options={"encrypted": True}, encryption_keys=keys)
    noted = []

    @jobs.task(name="note", queue="notes")
    def note(card):
        noted.append(card)

    @jobs.task(name="charge", reject_on=ValueError, on_failure=note)
    def charge(card):
        raise ValueError

    def exposed():
        return [message.body for message in client.reader(target, follow=False)]

    with working(jobs, "default"):
        first = charge.enqueue("first card")
        until(lambda: first.status().state == "dead")
        client.delete_queue(target, force=True)
        client.create_queue(target, dedup_window="1h", priorities=3)
        second = charge.enqueue("second card")
        until(lambda: "stays in flight" in caplog.text or exposed())
        assert exposed() == []
        assert second.status().state == "in_flight"
        client.delete_queue(target, force=True)  # The worker creates it again, with encryption.
        until(lambda: second.status().state == "dead")
    jobs.worker("notes", burst=True).run()
    assert noted == ["second card"]
