"""The guide's way to store a position reaches no other message after a restore."""

import asyncio
import re
from pathlib import Path

import pytest
from support.backup_world import new_repository

import raftq
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import JobNotFound
from raftq.jobs import Jobs

PAGE = Path(__file__).parents[2] / "docs/guide/stored-positions.md"


def guide_functions():
    [code] = re.findall(r"```python\n(.*?)\nwith raftq.Client", PAGE.read_text(), re.DOTALL)
    names = {}
    exec(code, names)
    return names["schedule"], names["is_there"], names["cancel"]


def back_up(url):
    """Returns a function that replaces the cluster's queues by those of the backup."""
    repository = new_repository()

    async def save():
        async with raftq.AsyncClient(url) as client:
            await create(client, repository)

    async def go_back():
        async with raftq.AsyncClient(url) as client:
            for queue in repository.manifest().queues:
                await client.delete_queue(queue.name, force=True)
            await restore(client, repository, repository.manifest())

    asyncio.run(save())
    return lambda: asyncio.run(go_back())


def test_cancelling_a_lost_reminder_spares_the_one_at_its_position(raftq_cluster):
    schedule, is_there, cancel = guide_functions()
    with raftq.Client(raftq_cluster.url) as client:
        client.create_queue("reminders")
        alice = schedule(client, b"Alice")
        go_back = back_up(raftq_cluster.url)
        lost = [schedule(client, b"Bob"), schedule(client, b"Beth")]
    for name in (b"Carol", b"Dave"):
        go_back()
        with raftq.Client(raftq_cluster.url) as client:
            assert not any(cancel(client, *each) for each in lost)
            new = schedule(client, name)
            assert new[:2] == lost[0][:2]
            assert not any(cancel(client, *each) for each in lost)
            assert client.message_status("reminders", [new[:2]])[0].state == "delayed"
            assert is_there(client, *new)
            assert cancel(client, *alice)
            lost.append(new)


def test_the_id_of_a_lost_job_finds_no_other(raftq_cluster):
    def application():
        jobs = Jobs(raftq_cluster.url)
        return jobs, jobs.task(name="remind")(lambda _name: None).using(delay="1d")

    jobs, remind = application()
    alice = remind.enqueue("Alice").id
    go_back = back_up(raftq_cluster.url)
    bob = remind.enqueue("Bob").id
    jobs.close()
    go_back()
    jobs, remind = application()
    try:
        assert remind.enqueue("Carol").id.rpartition(":")[0] == bob.rpartition(":")[0]
        with pytest.raises(JobNotFound):
            jobs.get(bob)
        assert jobs.get(alice).cancel()
    finally:
        jobs.close()
