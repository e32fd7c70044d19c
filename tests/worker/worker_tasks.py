"""Handlers for `raftq worker`. A body names what to do; events go to a file in the working directory."""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

if Path("broken").exists():
    raise RuntimeError("the database is unreachable")

if Path("patched").exists():
    from gevent import monkey

    monkey.patch_all()

if Path("traced").exists():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    import raftq

    exporter = ConsoleSpanExporter(
        out=Path("spans").open("a"),  # noqa: SIM115
        formatter=lambda span: span.to_json(indent=None) + "\n",
    )
    trace.set_tracer_provider(TracerProvider())
    trace.get_tracer_provider().add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
    raftq.enable_tracing()


def note(event, pid=None):
    with Path("events").open("a") as file:
        file.write(f"{event} {pid or os.getpid()}\n")


def count(event):
    return Path("events").read_text().split().count(event)


def wait_for(condition):
    """Workers import a copy of this file, so it cannot use `waiting.until`."""
    while not condition():
        time.sleep(0.02)


def start():
    if Path("unready").exists():
        Path("unready").unlink()
        raise OSError("no database")
    note("start")


async def stop():
    note("stop")


@contextmanager
def report(_message):
    try:
        yield
    except BaseException as error:
        note(type(error).__name__)


def start_subprocesses():
    for options in ({}, {"process_group": 0}, {"start_new_session": True}):
        note("subprocess", subprocess.Popen(["sleep", "600"], **options).pid)


def hold_gil():
    while True:
        ctypes.PyDLL(None).sleep(600)


def signal_children():
    for method in ("fork", "spawn"):
        child = multiprocessing.get_context(method).Process(target=time.sleep, args=(600,))
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        with subprocess.Popen(["sleep", "600"]) as process:
            process.send_signal(number)
        assert process.returncode == -number
    for number in (signal.SIGTERM, signal.SIGHUP):
        if not (pid := os.fork()):
            time.sleep(600)
        os.kill(pid, number)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -number
    if not (pid := os.fork()):
        sys.exit(7 + len(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


leaked = []


def ring(*_):
    raise TimeoutError("the alarm rang")


def job(message):
    action = message.body.decode()
    note(action)
    match action:
        case "meet":
            wait_for(lambda: count("meet") >= 2)
        case "gated":
            wait_for(Path("gate").exists)
        case "innocent" if count("innocent") == 1:
            time.sleep(600)
        case "crash":
            wait_for(lambda: count("innocent"))
            os.kill(os.getpid(), signal.SIGKILL)
        case "sleep":
            start_subprocesses()
            time.sleep(600)
        case "gil":
            start_subprocesses()
            hold_gil()
        case "thread":
            threading.Thread(target=time.sleep, args=(600,), daemon=False).start()
        case "children":
            signal_children()
        case "reject":
            message.extend(60)
            fields = (message.queue, message.key, message.headers)
            message.nack(reject=True, reason=repr(fields))
        case "fork":
            os.waitpid(os.fork() or sys.exit(), 0)
        case "alarm":
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGALRM, ring)
            signal.raise_signal(signal.SIGALRM)
        case "untidy":
            threading.Thread(target=time.sleep, args=[600], name="leftover").start()
            signal.alarm(600)
            signal.set_wakeup_fd(-1)
        case "inspect":
            assert [each.daemon for each in threading.enumerate() if each.name == "leftover"] == [True]
            assert signal.alarm(0) == 0
        case "deaf":
            assert callable(signal.signal(signal.SIGTERM, lambda *_: None))
            note("gated")
            wait_for(Path("gate").exists)
        case "leak":
            leaked.append(b"x" * 200_000_000)
        case "exit":
            os._exit(3)
        case "raise":
            raise ValueError("bad")
    note("done")


async def async_job(message):
    match message.body:
        case b"stubborn":
            note("stubborn")
            while True:
                with suppress(BaseException):
                    await asyncio.sleep(600)
        case b"await":
            note("await")
            start_subprocesses()
            try:
                await asyncio.sleep(600)
            finally:
                note("cancelled")
        case b"executor":
            note("executor")
            await asyncio.to_thread(time.sleep, 600)
        case b"block":
            note("block")
            while True:
                ctypes.CDLL(None).sleep(600)
        case b"reject":
            await message.nack(reject=True, reason="hopeless")
        case _:
            job(message)
