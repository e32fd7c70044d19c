"""What others see of the backlog behind a running job of its key."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftq
from raftq.client.consuming import feed
from raftq.client.reading.queue_reads import QueueReads

BACKLOG, BUFFER = 300, 20


@pytest.fixture
def run_other(cluster, client, monkeypatch):
    """Starts a worker whose first job lasts for the whole test. The function runs a job of another key."""
    monkeypatch.setattr(feed, "DEFAULT_PREFETCH", BUFFER)
    end, other = threading.Event(), threading.Event()

    def handle(message):
        return end.wait() if message.key == b"hot" else other.set()

    def run(key):
        client.send("jobs", b"x", key=key)
        assert other.wait(40)

    client.create_queue("jobs", partitions=1)
    client.send_many("jobs", [b"x"] * BACKLOG, keys=b"hot")
    worker = raftq.Worker(handle, "jobs", url=cluster.url, concurrency=4)
    with ThreadPoolExecutor() as pool:
        done = pool.submit(worker.run)
        yield run
        worker.stop()
        end.set()
        done.result()


@pytest.mark.usefixtures("run_other")
def test_a_backlog_stays_in_the_queue_while_no_other_key_waits(client, monkeypatch):
    looks, ready = threading.Semaphore(0), QueueReads.ready
    monkeypatch.setattr(QueueReads, "ready", lambda *args: looks.release() or ready(*args))
    assert all(looks.acquire(timeout=40) for _ in range(5))
    messages = client.receive("jobs", max_messages=BACKLOG)
    assert len(messages) >= BACKLOG - BUFFER
    assert {message.delivery_count for message in messages} == {1}


def test_a_backlog_returns_after_the_other_job(client, run_other, monkeypatch):
    monkeypatch.setattr(feed.SkippedMessages, "offer", lambda *_: None)
    run_other(None)
    assert len(client.receive("jobs", max_messages=BACKLOG, wait=20)) >= BACKLOG - BUFFER


def test_a_purge_includes_a_skipped_backlog(client, run_other, monkeypatch):
    monkeypatch.setattr(feed, "_LINGER_TICKS", 10_000)
    run_other(b"cold")
    assert client.purge_queue("jobs") >= BACKLOG - BUFFER
