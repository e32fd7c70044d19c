"""Runs the workers of `celery_scenarios` for a test."""

import json
from contextlib import ExitStack

import celery
import celery_scenarios
from celery_pools import POOLS, PYTHONPATH
from kombu import Queue, pools
from support.contrib_processes import running
from support.waiting import until


class Site(ExitStack):
    """One application and its processes, in a directory."""

    def __init__(self, broker, directory, pool):
        super().__init__()
        self.pool = pool
        self.broker = broker
        self.directory = directory
        self._started = 0
        (directory / "events").touch()
        self.callback(pools.reset)

    def configure(self, arguments=None, options=None, **settings):
        broker = self.broker
        options = broker.options | (options or {})
        if self.pool == "gevent" and not broker.is_raftq:
            # To consume AMQP's heartbeats, Celery's main greenlet reads the connection of the events. It can take
            # the confirm that another greenlet waits for with the events' lock held, and then the worker hangs.
            settings["broker_heartbeat"] = 0
        self._application = [broker.url, broker.prefix, options, arguments or {}, settings]
        self.app = self.enter_context(celery_scenarios.create(*self._application))
        if settings.get("result_backend") == "rpc://":
            self.callback(self._stop_results)
        return self.app

    def _stop_results(self):
        if self.app.backend.result_consumer._consumer:
            self.app.backend.result_consumer.stop()

    def start(self, *arguments, ready):
        self._started += 1
        log = self.directory / f"{self._started}.log"
        env = {"TEST_APPLICATION": json.dumps(self._application), "PYTHONPATH": PYTHONPATH}
        with log.open("wb") as output:
            command = ("celery", "-A", "celery_scenarios", *arguments, "-l", "info")
            options = {"env": env, "cwd": self.directory, "stdout": output, "stderr": output}
            process = self.enter_context(running(*command, **options))
        process.log = log.read_text
        self.callback(lambda: print(process.log()))
        until(lambda: ready in process.log() or process.poll() is not None)
        assert ready in process.log()
        return process

    def worker(self, *arguments, mingle=False):
        quick = () if mingle else ("--without-mingle",)
        process = self.start("worker", "-c", 1, *POOLS[self.pool], *quick, *arguments, ready=" ready.")
        assert f" v{celery.__version__} " in process.log()
        return process

    def send(self, task, *arguments, **options):
        return self.app.tasks[task].apply_async(arguments, **options)

    def events(self, start=""):
        found = (self.directory / "events").read_text().split()
        return [event for event in found if event.startswith(start)]

    def release(self):
        """Let the tasks that wait for "go" finish."""
        (self.directory / "go").touch()

    def dead_letters(self):
        """Declare the queue for dead letters, and return a function that waits for one."""
        connection = self.enter_context(self.broker.connect())
        queue = Queue(f"{self.broker.prefix}dead")(connection.default_channel)
        queue.declare()
        return lambda: until(lambda: queue.get(no_ack=True))
