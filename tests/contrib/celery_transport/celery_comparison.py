"""Plays one seeded sequence of steps with two Celery workers, on raftq and on RabbitMQ.

Each step returns what its user would see. That, and how often each task ran, must be equal on both brokers.
"""

import random
import socket
import time
from collections import Counter
from contextlib import contextmanager

import celery.exceptions
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError
from comparisons import Difference, wait_until
from support.waiting import until

import raftq

WAIT_SECONDS = 60
WORKERS = ("a@test", "b@test")
MAX_RESTARTS = 4
"""Within one step. A task that needs more would kill its workers for ever."""


class Play:
    """One application on one broker. Like a supervisor, it restarts the workers that die."""

    def __init__(self, site, seed, pace, worker_options, settings):
        self.site, self.pace = site, pace
        self.random = random.Random(seed)
        self.prefix = site.broker.prefix
        self.worker_options = ("-E", "-Q", f"{self.prefix}jobs,{self.prefix}all", *worker_options)
        options = {"visibility_timeout": pace.visibility_timeout, "gossip": True} if site.broker.is_raftq else {}
        routes = {"routed": {"queue": f"{self.prefix}spare"}}
        schedule = {"tick": {"task": "tick", "schedule": 0.2}}
        settings = settings | {"task_routes": routes, "beat_schedule": schedule}
        self.app = site.configure(
            {"x-dead-letter-exchange": ""}, options, has_broadcast=True, has_spare_queue=True, **settings
        )
        self.dead_letter = site.dead_letters()
        self.channel = site.enter_context(site.broker.connect()).default_channel
        self.client = site.enter_context(raftq.Client(site.broker.url)) if site.broker.is_raftq else None
        self.workers = {}
        self.restarts = 0
        self.serial = 0

    def run(self, steps):
        """Yield, for each step, its name, its result and what the tasks noted."""
        for name in WORKERS:
            self.start(name)
        for step in self.random.sample(steps, len(steps)):
            self.restarts, earlier = 0, len(self.site.events())
            try:
                result = step(self)
                self.wait(self.is_drained)
            except (AssertionError, TimeoutError, celery.exceptions.TimeoutError) as error:
                noted = Counter(self.site.events()[earlier:])
                raise Difference(f"{step.__name__} did not end on {self.site.broker.url}: {error}; {noted}") from error
            yield step.__name__, result, Counter(self.site.events()[earlier:])
        for worker in self.workers.values():
            worker.terminate()
        statuses = [worker.wait(WAIT_SECONDS) for worker in self.workers.values()]
        yield "the end", (statuses, self.counts("jobs")["messages"]), Counter(self.site.events())

    def start(self, name, **options):
        worker = self.workers[name] = self.site.worker("-n", name, *self.worker_options, **options)
        if self.site.pool == "gevent":  # It opens its mailbox only after it has said that it is ready.
            until(lambda: worker.poll() is not None or self.app.control.ping([name], timeout=0.5, limit=1))

    def wait(self, condition):
        """Wait for the condition, and meanwhile restart dead workers."""

        def dead():
            return [name for name, worker in self.workers.items() if worker.poll() is not None]

        while True:
            until(lambda: dead() or condition(), seconds=self.pace.patience + self.pace.visibility_timeout, every=0.02)
            if not dead():
                return
            self.restarts += 1
            assert self.restarts <= MAX_RESTARTS, "a task kills every worker"
            self.start(dead()[0])

    def wait_for(self, event, times=1):
        self.wait(lambda: self.site.events().count(event) >= times)

    def is_drained(self):
        """Whether no task could run again. AMQP does not count unacknowledged messages, so `run` checks at its end."""
        if self.client is None:
            return True
        found = self.client.describe_queue(f"{self.prefix * 2}jobs")
        return not (found.ready or found.in_flight or found.delayed)

    def name(self):
        self.serial += 1
        return f"task{self.serial}"

    def send(self, task, *arguments, **options):
        return self.site.send(task, *arguments, **options)

    def get(self, result):
        try:
            return result.get(timeout=WAIT_SECONDS, interval=0.02)
        except TaskRevokedError:
            return "revoked"

    def counts(self, queue):
        found = self.channel.queue_declare(self.prefix + queue, passive=True)
        return {"messages": found.message_count, "consumers": found.consumer_count}

    def control(self, command, *workers, **arguments):
        workers = list(workers or WORKERS)
        replies = self.app.control.broadcast(command, arguments, workers, reply=True, timeout=WAIT_SECONDS)
        return {worker: answer for reply in replies for worker, answer in reply.items()}

    @contextmanager
    def serving_the_spare_queue(self):
        worker, queue = self.random.choice(WORKERS), f"{self.prefix}spare"
        self.control("add_consumer", worker, queue=queue)
        yield worker
        self.before_a_kill()
        self.control("cancel_consumer", worker, queue=queue)

    def before_a_kill(self):
        """Let the workers acknowledge the tasks that have ended."""
        time.sleep(0.2 + self.pace.pause)
        self.control("ping")

    # Steps

    def route(self):
        self.send("routed", name := self.name())
        wait_until(lambda: self.counts("spare")["messages"], self.pace)
        waiting = self.counts("spare")["messages"]
        with self.serving_the_spare_queue():
            self.wait_for(f"done-{name}")
        return waiting

    def prioritize(self):
        # Priorities: the spare queue gets fewer than ten tasks at once. Every tenth delivery goes to a lower one.
        queue = f"{self.prefix}spare"
        priorities = self.random.sample(range(10), 3)
        ids = {self.send("record", self.name(), queue=queue, priority=each).id: each for each in priorities}
        with self.serving_the_spare_queue() as worker:
            self.wait(lambda: all(f"[{each}] succeeded" in self.workers[worker].log() for each in ids))
        log = self.workers[worker].log()
        return [ids[each] for each in sorted(ids, key=lambda each: log.index(f"[{each}] received"))]

    def countdown(self):
        due = time.time() + 0.5
        self.send("record", name := self.name(), countdown=0.5)
        self.wait_for(f"start-{name}")
        is_on_time = time.time() >= due
        self.wait_for(f"done-{name}")
        return is_on_time

    def count_a_countdown(self):
        """What an autoscaler sees of a queue whose only task is due in an hour."""
        queue, worker = self.name(), self.random.choice(WORKERS)
        self.control("add_consumer", worker, queue=self.prefix + queue)
        self.send("record", "never", queue=self.prefix + queue, countdown=3600)
        wait_until(lambda: self.counts(queue) == {"messages": 0, "consumers": 1}, self.pace)
        counts = self.counts(queue)
        self.control("cancel_consumer", worker, queue=self.prefix + queue)
        return counts

    def expire(self):
        seconds = self.pace.visibility_timeout / 2
        return self.get(self.send("record", self.name(), countdown=seconds + 0.1, expires=seconds))

    def retry(self):
        return self.get(self.send("flaky", self.random.choice([0, 0.2])))

    def reject(self):
        self.send("refuse_late")
        letter = self.dead_letter()
        return letter.headers["task"], letter.headers["x-first-death-reason"]

    def result(self):
        return self.get(self.send("total", self.random.sample(range(100), 3)))

    def canvas(self):
        total = self.app.tasks["total"]
        parts = [self.random.sample(range(100), 2) for _ in range(3)]
        flows = [group(map(total.s, parts), app=self.app), chain(total.s([1, 2]), self.app.tasks["record"].s())]
        if self.app.conf.result_backend != "rpc://":  # It has no chords.
            flows.append(chord([*map(total.s, parts)], total.s(), app=self.app))
        return [self.get(flow.delay()) for flow in flows]

    def watch_events(self):
        seen = []
        with self.app.connection() as connection:
            receiver = self.app.events.Receiver(connection, {"*": seen.append})
            with receiver.consumer_context(wakeup=False) as (events, *_):
                task_id = self.send("total", [1]).id
                while not any(each.get("uuid") == task_id and each["type"] == "task-succeeded" for each in seen):
                    events.drain_events(timeout=WAIT_SECONDS)
        return [each["type"] for each in seen if each.get("uuid") == task_id]

    def inspect(self):
        return self.control("registered"), self.control("ping", self.random.choice(WORKERS))

    def revoke(self):
        result = self.send("record", self.name(), countdown=self.pace.visibility_timeout / 2)
        return sorted(self.control("revoke", task_id=result.id)), self.get(result)

    def restart_and_mingle(self):
        """A warm shutdown while a task runs, and a new worker that learns of a revocation."""
        name, worker = self.name(), self.random.choice(WORKERS)
        self.control("revoke", task_id=name)
        self.send("record", name, f"go-{name}")
        self.wait_for(f"start-{name}")
        self.workers[worker].terminate()
        (self.site.directory / f"go-{name}").touch()
        status = self.workers[worker].wait(WAIT_SECONDS)
        self.start(worker, mingle=True)
        self.wait_for(f"done-{name}")
        return status, name in self.control("revoked", worker)[worker]

    def gossip(self):
        self.wait(lambda: WORKERS[1] in self.control("peers", WORKERS[0])[WORKERS[0]])

    def broadcast(self):
        self.send("record", name := self.name(), exchange=f"{self.prefix}all", routing_key="all", ignore_result=True)
        self.wait_for(f"done-{name}", times=2)

    def beat(self):
        beat = self.site.start("beat", ready="beat: Starting")
        self.wait((self.site.directory / "ticked").exists)
        beat.terminate()
        return beat.wait(WAIT_SECONDS)

    def scale_up(self):
        names = [self.name(), self.name()]
        with self.serving_the_spare_queue():
            for name in names:
                self.send("routed", name, f"go-{names[0]}")
            for name in names:
                self.wait_for(f"start-{name}")
            (self.site.directory / f"go-{names[0]}").touch()
            for name in names:
                self.wait_for(f"done-{name}")

    def fail_at_another_broker(self):
        """A task with late acks catches the error of a second application, whose broker is a closed port."""
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            self.send("notify", name := self.name(), f"amqp://127.0.0.1:{closed.getsockname()[1]}//")
            self.wait_for(f"notified-{name}")
            self.wait(self.is_drained)

    def kill_after_an_early_ack(self):
        self.before_a_kill()
        # The ack of RabbitMQ's client races with the kill, so the reference gets time to win.
        self.send("charge", name := self.name(), 0 if self.site.broker.is_raftq else 0.5 + self.pace.pause)
        self.wait(lambda: self.restarts and self.is_drained())
        # Acks: on raftq the task can run a second time, and that may kill a worker at any moment until it is drained.
        time.sleep(0.2 + self.pace.pause)
        self.wait(lambda: True)
        return len((self.site.directory / name).read_text().split()) <= 2

    def kill_before_a_late_ack(self):
        self.before_a_kill()
        self.send("die_once", name := self.name())
        self.wait_for(f"survived-{name}")
        self.wait(lambda: self.restarts)


FEATURES = {
    "Routes": [Play.route],
    "priorities": [Play.prioritize],
    "countdowns": [Play.countdown, Play.count_a_countdown],
    "expiry": [Play.expire],
    "retries": [Play.retry],
    "early and late acks": [
        *(Play.kill_after_an_early_ack, Play.kill_before_a_late_ack),
        *(Play.reject, Play.fail_at_another_broker),
    ],
    "canvas": [Play.canvas],
    "`rpc://` results": [Play.result],
    "events": [Play.watch_events],
    "remote control": [Play.inspect, Play.revoke],
    "mingle": [Play.restart_and_mingle],
    "gossip": [Play.gossip],
    "broadcast queues": [Play.broadcast],
    "beat": [Play.beat],
    "autoscaling": [Play.scale_up],
}
"""The steps for each feature in the manual's row on Celery."""
