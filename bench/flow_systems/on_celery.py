"""Chords and chains on Celery, with one Redis for the broker and the results."""

import gc
import os
import sys
from typing import Any, Final

from celery import Celery, chain, chord

_WAIT_SECONDS: Final = 120


def _echo(number: int) -> int:
    return number


def _run(canvas: Any) -> None:
    """Wait for the last result alone. Watching the others for errors would slow the sender."""
    canvas.delay().get(_WAIT_SECONDS, follow_parents=False)


class OnCelery:
    """Each method waits until its tasks have run. It has Celery's early acks, which are the faster."""

    WORKER: Final = (
        *(sys.executable, "-m", "celery", "-q", "-A", __name__, "worker"),
        *("--without-mingle", "--without-gossip", "--without-heartbeat"),
        "--prefetch-multiplier=250",
    )
    SETTINGS: Final = ("--pool=solo", "--concurrency=2", "--concurrency=8")

    def __init__(self, url: str, name: str) -> None:
        self.app = Celery(broker=url, backend=url, set_as_current=False)
        self.app.conf.update(task_default_queue=name, worker_enable_remote_control=False)
        self._echo = self.app.task(name="echo", shared=False)(_echo)

    def fan_in(self, count: int) -> None:
        members = [self._echo.si(number) for number in range(count - 1)]
        _run(chord(members, self._echo.si(count), app=self.app))

    def chain(self, count: int) -> None:
        steps = [self._echo.si(number) for number in range(count)]
        _run(chain(*steps, app=self.app))

    def close(self) -> None:
        gc.collect()  # A result unsubscribes when it is freed, and needs its Redis for that.
        self.app.close()


if "BENCH_FLOWS_URL" in os.environ:
    app = OnCelery(os.environ["BENCH_FLOWS_URL"], os.environ["BENCH_FLOWS_NAME"]).app
