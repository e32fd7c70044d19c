"""How closely `raftq replay --consumers` repeats the waits of real workers, as JSON lines.

    python -m bench.replay_consumers
    python -m bench.replay_consumers --handling 0.4

Two worker processes with two slots each handle random arrivals at 60% of their capacity, and a burst. One
job in 25 fails once, and one in 50 always. Each handler notes when it started and ended, which is
the truth. The log of the three nodes is then replayed with four slots, into a new queue on the same nodes.

This is done without prefetching, and with the default prefetch. Each line has the true, the recorded (as
estimated from the log) and the replayed waits, and the error of the replayed ones.
"""

import argparse
import asyncio
import json
import logging
import multiprocessing
import random
import tempfile
import time
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import raftq
from raftq.bench.brokers.driver import blocking_cluster
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import percentile
from raftq.spark.pipeline.replay import replay
from raftq.spark.pipeline.replay_report import ReplayReport
from raftq.spark.task_runner import own_session
from raftq.worker import Worker

PROCESSES = 2
CONCURRENCY = 2
LOAD = 0.6
BURST_SECONDS = 2
"""The burst is this much work for the whole fleet."""
DELIVERY_LIMIT = 3
PREFETCHES = {"none": 0, "default": None}


class Handled(NamedTuple):
    """One call of the handler. Times are seconds since 1970."""

    offset: int
    sent: float
    started: float
    ended: float


def work(url: str, queue: str, prefetch: int | None, ready: Any, notes: Path) -> None:
    """A worker process, which writes what it has handled to `notes` when it gets SIGTERM."""
    handled = []

    async def handle(message: raftq.Message) -> None:
        started = time.time()
        job = json.loads(message.body)
        await asyncio.sleep(job["seconds"])
        handled.append(Handled(message.offset, message.timestamp, started, time.time()))
        if message.failures < job["failures"]:
            raise RuntimeError("a planned failure")

    logging.disable()
    worker = Worker(
        handle, queue, url=url, concurrency=CONCURRENCY, prefetch=prefetch, backoff=0, on_start=ready.release
    )
    worker.run()
    notes.write_text(json.dumps(handled))


async def produce(url: str, queue: str, handling: float, seconds: float) -> None:
    """Send the jobs, and wait until all are settled."""
    chance = random.Random(1)
    capacity = PROCESSES * CONCURRENCY / handling
    planned_failures = cycle([*[0] * 16, 1, *[0] * 16, 1, *[0] * 15, DELIVERY_LIMIT])

    def job() -> bytes:
        failures = next(planned_failures)
        took = handling * chance.gammavariate(4, 1 / 4)
        return json.dumps({"seconds": took, "failures": failures}).encode()

    arrivals = [chance.uniform(0, seconds) for _ in range(round(LOAD * capacity * seconds))]
    arrivals += [seconds / 4] * round(capacity * BURST_SECONDS)
    async with raftq.AsyncClient(url) as client, client.producer(queue) as producer:
        begun = time.monotonic()
        for arrival in sorted(arrivals):
            if (early := begun + arrival - time.monotonic()) > 0:
                await asyncio.sleep(early)
            await producer.submit(job())
        await producer.flush()
        while (await client.describe_queue(queue)).depth:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


def record(url: str, queue: str, handling: float, seconds: float) -> list[Handled]:
    with raftq.Client(url) as client:
        client.create_queue(queue, delivery_limit=DELIVERY_LIMIT)
    context = multiprocessing.get_context("spawn")
    ready = context.Semaphore(0)
    with tempfile.TemporaryDirectory() as directory:
        files = [Path(directory, f"{number}.json") for number in range(PROCESSES)]
        workers = [context.Process(target=work, args=(url, queue, PREFETCHES[queue], ready, file)) for file in files]
        for worker in workers:
            worker.start()
        try:
            if not all(ready.acquire(timeout=60) for _ in workers):
                raise RuntimeError("a worker did not start")
            asyncio.run(produce(url, queue, handling, seconds))
        finally:
            for worker in workers:
                worker.terminate()
                worker.join()
        return [Handled(*call) for file in files for call in json.loads(file.read_text())]


def true_waits(calls: Sequence[Handled]) -> list[float]:
    """A first attempt is due when it is sent, and a retry when the attempt before it ends."""
    previous_ends: dict[int, float] = {}
    waits = []
    for call in sorted(calls, key=lambda call: call.started):
        waits.append(call.started - previous_ends.get(call.offset, call.sent))
        previous_ends[call.offset] = call.ended
    return waits


def summary(seconds: Sequence[float]) -> dict[str, float]:
    shares = {"p50": 0.5, "p90": 0.9, "p99": 0.99}
    percentiles = {name: percentile(seconds, share) for name, share in shares.items()}
    return {name: round(value, 3) for name, value in {**percentiles, "mean": fmean(seconds)}.items()}


def comparison(calls: Sequence[Handled], report: ReplayReport) -> dict[str, Any]:
    [subscription] = report.subscriptions
    recorded = subscription.recorded
    replayed = subscription.replayed
    assert recorded.wait_seconds is not None
    assert replayed.wait_seconds is not None
    assert subscription.handling_seconds is not None
    truth = summary(true_waits(calls))
    return {
        "verified": report.verified,
        "attempts": {"true": len(calls), "recorded": recorded.attempts, "replayed": replayed.attempts},
        "dead": {"recorded": recorded.dead, "replayed": replayed.dead},
        "slots": {"true": PROCESSES * CONCURRENCY, "recorded": recorded.slots},
        "backlog_max": {"recorded": recorded.backlog_max, "replayed": replayed.backlog_max},
        "handling_p50_seconds": {
            "true": summary([call.ended - call.started for call in calls])["p50"],
            "recorded": round(subscription.handling_seconds["p50"], 3),
        },
        "wait_seconds": {
            "true": truth,
            "recorded": {name: round(recorded.wait_seconds[name], 3) for name in truth},
            "replayed": {name: round(replayed.wait_seconds[name], 3) for name in truth},
        },
        "wait_error": {
            name: round(replayed.wait_seconds[name] / max(wait, 0.001) - 1, 3) for name, wait in truth.items()
        },
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--handling", type=float, default=0.1, help="the mean, in seconds")
    parser.add_argument("--seconds", type=float, default=15, help="how long jobs arrive")
    arguments = parser.parse_args()
    with blocking_cluster(Raftq()) as broker:
        calls = {queue: record(broker.url, queue, arguments.handling, arguments.seconds) for queue in PREFETCHES}
        with own_session("local[2]", "raftq benchmark") as spark:
            for queue in PREFETCHES:
                report = replay(
                    broker.nodes.data,
                    broker.url,
                    queues=[queue],
                    prefix="replayed-",
                    consumers=PROCESSES * CONCURRENCY,
                    spark=spark,
                )
                print(json.dumps({"prefetch": queue, **comparison(calls[queue], report)}), flush=True)


if __name__ == "__main__":
    main()
