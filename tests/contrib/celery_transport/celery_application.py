"""The application that the Celery tests run. Tasks record their progress in ./events."""

import os
import time
from pathlib import Path

from celery import Celery

import raftq.contrib.kombu  # noqa: F401


def create(url, visibility_seconds=3):
    app = Celery(broker=url, backend="rpc://", set_as_current=False)
    app.conf.update(
        task_acks_late=True,
        task_default_queue="jobs: é/1",
        broker_transport_options={"visibility_timeout": visibility_seconds},
        worker_proc_alive_timeout=60,
    )

    @app.task(name="record", shared=False)
    def record(name, until=None):
        with Path("events").open("a", buffering=1) as events:
            events.write(f"start-{name}\n")
            while until and not Path(until).exists():
                time.sleep(0.02)
            events.write(f"done-{name}\n")
        return name

    return app


if "TEST_BROKER" in os.environ:
    app = create(os.environ["TEST_BROKER"], int(os.environ.get("TEST_VISIBILITY", "3")))
