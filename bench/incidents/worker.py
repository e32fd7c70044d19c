"""One worker process of a play. `Stage` starts it."""

import json
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

from bench.incidents import notes
from bench.incidents.catalog import INCIDENTS
from bench.incidents.incident import Application
from bench.incidents.neighbours import Neighbours
from bench.incidents.parts import Attempt, Pool, Task
from bench.incidents.sqs import sqs_client
from bench.incidents.stage import FAULT_FILE
from raftq import Worker
from raftq.cli.framework.parent import exit_with_parent
from raftq.client.blocking import BlockingMessage
from raftq.jobs import Jobs, Retry, current


class Handler:
    """Runs the application's jobs, and notes each start and outcome."""

    def __init__(self, application: Application, pool: Pool, name: str, directory: Path) -> None:
        self.tasks = {task.name: task for task in application.tasks if task.queue in pool.queues}
        self._application = application
        self._pool = pool
        self._name = name
        self._directory = directory

    def note_ready(self) -> None:
        notes.write(self._directory, "ready", worker=self._name)
        (self._directory / f"{self._name}.ready").touch()

    def run(self, task: str, number: int, customer: str, delivery_count: int) -> None:
        # A gamma distribution gives most jobs half to twice the mean.
        share = Random(number).gammavariate(6.0, 1 / 6.0)
        attempt = Attempt(
            task=task,
            customer=customer,
            seconds=self.tasks[task].seconds * share,
            delivery_count=delivery_count,
            pool=self._pool.name,
            is_during_fault=(self._directory / FAULT_FILE).exists(),
        )
        about = {"number": number, "customer": customer, "worker": self._name, "subscription": self._pool.subscription}
        notes.write(self._directory, "start", **about)
        began = time.monotonic()
        try:
            self._application.handle(attempt)
        except Exception as error:
            event = "postponed" if isinstance(error, Retry) else "failure"
            seconds = time.monotonic() - began
            notes.write(self._directory, event, seconds=seconds, error=type(error).__name__, **about)
            raise
        notes.write(self._directory, "success", seconds=time.monotonic() - began, **about)


def run_jobs(handler: Handler, pool: Pool, url: str) -> None:
    def function_of(task: Task) -> Callable[[int, str], None]:
        def function(number: int, customer: str) -> None:
            message = current().message
            assert message is not None
            handler.run(task.name, number, customer, message.delivery_count)

        return function

    jobs = Jobs(url, on_start=handler.note_ready)
    for task in handler.tasks.values():
        jobs.task(name=task.name, queue=task.queue.name, **task.options)(function_of(task))
    jobs.worker(concurrency=pool.slots).run()


def run_plain(handler: Handler, pool: Pool, url: str) -> None:
    def handle(message: BlockingMessage) -> None:
        handler.run(**json.loads(message.body), delivery_count=message.delivery_count)

    Worker(
        handle,
        [queue.name for queue in pool.queues],
        url=url,
        concurrency=pool.slots,
        subscription=pool.subscription,
        on_start=handler.note_ready,
    ).run()


def run_sqs(handler: Handler, pool: Pool, sqs_url: str) -> None:
    sqs = sqs_client(sqs_url)
    [queue] = pool.queues
    queue_url = sqs.get_queue_url(QueueName=queue.name)["QueueUrl"]

    def consume() -> None:
        while True:
            response = sqs.receive_message(QueueUrl=queue_url, WaitTimeSeconds=20, AttributeNames=["All"])
            for message in response.get("Messages", ()):
                count = int(message["Attributes"]["ApproximateReceiveCount"])
                # As is usual with SQS, a message that fails is left to its visibility timeout.
                with suppress(RuntimeError):
                    handler.run(**json.loads(message["Body"]), delivery_count=count)
                    sqs.delete_message(QueueUrl=queue_url, ReceiptHandle=message["ReceiptHandle"])

    threads = [threading.Thread(target=consume) for _ in range(pool.slots)]
    for thread in threads:
        thread.start()
    handler.note_ready()
    for thread in threads:
        thread.join()


def main() -> None:
    exit_with_parent()
    incident, pool_name, name, path, url, sqs_url = sys.argv[1:]
    directory = Path(path)
    [(application, pool)] = [
        (application, pool)
        for application in (INCIDENTS[incident](), Neighbours())
        for pool in application.pools
        if pool.name == pool_name
    ]
    application.load(is_during_fault=(directory / FAULT_FILE).exists())
    handler = Handler(application, pool, name, directory)
    match pool.queues[0].kind:
        case "jobs":
            run_jobs(handler, pool, url)
        case "plain":
            run_plain(handler, pool, url)
        case "sqs":
            run_sqs(handler, pool, sqs_url)


if __name__ == "__main__":
    main()
