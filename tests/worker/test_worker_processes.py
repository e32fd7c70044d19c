"""`raftq worker` as a real process: handler processes, time limits, signals and shutdown."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from support import waiting

import raftq
from raftq.worker import watchdog

pytestmark = pytest.mark.cluster
soak = pytest.mark.soak

until = partial(waiting.until, every=0.02)


def is_dead(pid):
    """A zombie counts: a container's first process may never reap it."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    return False


class Command:
    def __init__(self, url, directory):
        self.url, self.directory, self.process = url, directory, None
        shutil.copy(Path(__file__).with_name("worker_tasks.py"), directory / "tasks.py")

    def start(self, handler, options):
        arguments = ["-m", "raftq", "worker", f"tasks:{handler}", "-q", "jobs", "--json"]
        self.run(*arguments, "--url", self.url, "--backoff", "0", *options.split())

    def run(self, *arguments):
        with (self.directory / "out").open("w") as out, (self.directory / "log").open("w") as log:
            self.process = subprocess.Popen([sys.executable, *arguments], cwd=self.directory, stdout=out, stderr=log)

    def text(self, name):
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    def pids(self, event):
        lines = map(str.split, self.text("events").splitlines())
        return [int(pid) for name, pid in lines if name == event]

    def stop(self):
        self.process.terminate()
        return self.process.wait(30)


@pytest.fixture
def command(cluster, tmp_path):
    command = Command(cluster.url, tmp_path)
    yield command
    if command.process is not None:
        if command.process.poll() is None:
            watchdog.kill([command.process.pid, *watchdog.descendants(command.process.pid)])
        command.process.wait()
    print(command.text("log"), command.text("events"))


def dead_letters(client):
    until(lambda: not client.describe_queue("jobs").depth)
    return [letter.error for letter in client.dead_letters("jobs")]


def test_processes_share_the_messages_and_settle_them(client, command):
    client.create_queue("jobs", delivery_limit=1)
    client.create_queue("more")
    client.send("more", b"meet")
    client.send_many("jobs", [b"meet", b"raise"])
    client.send("jobs", b"reject", key=b"k", headers={"n": 1})
    command.start("job", "--processes 2 --queue more")
    assert set(dead_letters(client)) == {"ValueError: bad", "('jobs', b'k', {'n': 1})"}
    until(lambda: len(command.pids("done")) == 3)
    assert len(set(command.pids("meet")) - {command.process.pid}) == 2
    assert command.stop() == 0
    assert json.loads(command.text("out")) == {"succeeded": 3, "failed": 1, "abandoned": 0}
    assert all(map(is_dead, command.pids("meet")))
    assert "asyncio" not in command.text("log")


HOOKS = "--middleware tasks:report --on-start tasks:start --on-stop tasks:stop"


@pytest.mark.end_to_end
def test_hooks_run_in_each_process_and_in_its_replacements(client, command):
    client.create_queue("jobs", delivery_limit=1)
    command.start("job", f"--processes 1 {HOOKS}")
    until(lambda: "consuming" in command.text("log"))
    (command.directory / "unready").touch()
    client.send_many("jobs", [b"exit", b"raise"])
    assert dead_letters(client) == ["the handler's process exited with status 3", "ValueError: bad"]
    assert "could not start: on_start failed: OSError: no database" in command.text("log")
    _crashed, retired = command.pids("start")
    os.kill(retired, signal.SIGTERM)
    until(lambda: command.text("log").count("is ready") == 3)
    assert command.stop() == 0
    assert command.pids("ValueError") == [retired]
    assert sorted(command.pids("stop")) == sorted(command.pids("start")[1:])


@pytest.mark.parametrize("options", ["", "--processes 1"])
def test_a_handler_with_one_slot_can_use_signals(client, command, options):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"alarm", b"untidy", b"inspect", b"deaf"])
    command.start("job", options)
    until(lambda: command.pids("gated"))
    for pid in {command.process.pid, *command.pids("gated")}:
        os.kill(pid, signal.SIGTERM)
    until(lambda: "stopping" in command.text("log"))
    (command.directory / "gate").touch()
    assert command.process.wait(30) == 0
    assert dead_letters(client) == ["TimeoutError: the alarm rang"]


def test_a_handler_that_keeps_the_main_thread_is_abandoned(client, command):
    client.create_queue("jobs")
    client.send("jobs", b"gated")
    command.start("job", f"--shutdown-timeout 0.1 {HOOKS}")
    until(lambda: command.pids("gated"))
    assert command.stop() == 1
    assert json.loads(command.text("out"))["abandoned"] == 1
    assert command.pids("stop") == [command.process.pid]


def test_a_process_is_replaced_at_either_limit(client, command):
    client.create_queue("jobs", delivery_limit=1)
    command.start("job", f"--processes 1 --max-tasks 2 --max-memory 200MB {HOOKS}")
    for body in (b"leak", b"fine", b"fine", b"fine"):
        client.send("jobs", body)
        assert dead_letters(client) == []
    assert command.stop() == 0
    first, second, third = command.pids("start")
    assert command.pids("done") == [first, second, second, third]
    assert set(command.pids("stop")) == {first, second, third}


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"max_tasks": 5}, "also set processes"),
        ({"max_memory": "1GB"}, "also set processes"),
        ({"max_tasks": 0, "processes": 1}, "at least 1"),
        ({"max_memory": 500, "processes": 1}, "give a unit"),
    ],
)
def test_limits_that_cannot_work_are_refused(options, problem):
    with pytest.raises(raftq.InvalidArgument, match=problem):
        raftq.Worker(print, "jobs", **options)


def test_only_the_message_that_crashes_its_process_fails(client, command):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"innocent", b"crash", b"fine", b"fine"])
    command.start("job", "--processes 1 --concurrency 2")
    assert dead_letters(client) == ["the handler's process was killed by SIGKILL"]
    assert (len(command.pids("crash")), len(command.pids("done"))) == (2, 3)


@pytest.mark.parametrize(
    ("handler", "body"),
    [
        ("job", "gil"),
        pytest.param("async_job", "await", marks=soak),
        pytest.param("job", "sleep", marks=soak),
        pytest.param("async_job", "sleep", marks=soak),
    ],
)
def test_an_overdue_handler_is_stopped_with_its_subprocesses(client, command, handler, body):
    client.create_queue("jobs", delivery_limit=1, max_handling_time=1.5)
    client.send("jobs", body.encode())
    command.start(handler, "--processes 1")
    assert dead_letters(client) == ["handled for more than 1.5 s"]
    until(lambda: all(map(is_dead, command.pids(body) + command.pids("subprocess"))))
    assert len(command.pids("cancelled")) == (body == "await")
    client.send("jobs", b"fine")
    until(lambda: command.pids("done"))


@soak
@pytest.mark.parametrize("body", ["gil", "sleep"])
def test_an_overdue_handler_does_not_fail_its_neighbours(client, command, body):
    client.create_queue("jobs", delivery_limit=1)
    # A handler that holds the GIL makes an older one overdue first.
    first, second = ("innocent", body) if body == "gil" else (body, "innocent")
    client.send("jobs", first.encode())
    command.start("job", "--processes 1 --concurrency 2 --max-handling-time 4")
    until(lambda: command.pids(first))
    time.sleep(1)
    client.send("jobs", second.encode())
    assert dead_letters(client) == ["handled for more than 4 s"]
    assert len(command.pids("done")) == 1


def test_handler_processes_report_spans(client, command, tmp_path):
    client.create_queue("jobs", delivery_limit=1)
    trace_id = "1" * 32
    headers = {"traceparent": f"00-{trace_id}-{'2' * 16}-01"}
    client.send_many("jobs", [b"exit", b"raise", b"fine"], headers=headers)
    (tmp_path / "traced").touch()
    command.start("job", "--processes 1")
    assert len(dead_letters(client)) == 2
    assert command.stop() == 0
    spans = list(map(json.loads, command.text("spans").splitlines()))
    assert {span["context"]["trace_id"] for span in spans} == {f"0x{trace_id}"}
    assert sorted((span["name"], span["attributes"].get("error.type", "")) for span in spans) == [
        ("ack jobs", ""),
        ("nack jobs", ""),
        ("process jobs", ""),
        ("process jobs", "ProcessDied"),
        ("process jobs", "ValueError"),
    ]


@soak
def test_without_processes_a_crash_does_not_fail_another_queue(client, command):
    for queue in ("jobs", "more"):
        client.create_queue(queue, delivery_limit=1)
    client.send("jobs", b"crash")
    client.send("more", b"innocent")

    def is_drained():
        if command.process is None or command.process.poll() is not None:
            command.start("job", "--queue more --concurrency 2")
        return not any(client.describe_queue(queue).depth for queue in ("jobs", "more"))

    until(is_drained)
    assert (len(client.dead_letters("jobs")), client.dead_letters("more")) == (1, [])


@soak
def test_killing_processes_loses_no_message_and_keeps_each_keys_order(client, command):
    client.create_queue("jobs", ordering="key", partitions=2, delivery_limit=100)
    count, choose = 3_000, random.Random(1)
    keys = [b"%d" % (number % 7) for number in range(count)]
    client.send_many("jobs", [b"%d" % number for number in range(count)], keys=keys)
    command.start("job", "--processes 2 --concurrency 3")
    for progress in range(300, count - 300, 300):
        until(lambda: len(command.pids("done")) > progress)  # noqa: B023
        watchdog.kill([choose.choice(command.pids("done")[-10:])])
    assert dead_letters(client) == []
    events = command.text("events").split()[::2]
    numbers = [int(each) for each in events if each.isdigit()]
    assert set(numbers) == set(range(count))
    for key in range(7):
        own = [number for number in numbers if number % 7 == key]
        assert own == sorted(own)


@soak
def test_sigterm_replaces_a_handler_process(client, command):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", b"innocent")
    command.start("job", "--processes 1 --shutdown-timeout 0.1")
    until(lambda: command.pids("innocent"))
    os.kill(command.pids("innocent")[0], signal.SIGTERM)
    assert dead_letters(client) == []
    assert len(set(command.pids("innocent"))) == 2


def test_nothing_outlives_a_killed_worker(client, command):
    client.create_queue("jobs")
    client.send("jobs", b"gil")
    command.start("job", "--processes 1")
    until(lambda: len(command.pids("subprocess")) == 3)
    started = watchdog.descendants(command.process.pid)
    assert started >= {*command.pids("gil"), *command.pids("subprocess")}
    command.process.kill()
    until(lambda: all(map(is_dead, started)))


def test_a_process_that_cannot_start_is_reported(client, command, tmp_path):
    client.create_queue("jobs")
    client.send("jobs", b"fine")
    problem = "a handler process could not start: cannot import 'tasks'"
    (tmp_path / "broken").touch()
    command.start("job", "--processes 1")
    assert command.process.wait(60) == 1
    assert problem in command.text("log")
    assert "the database is unreachable" in command.text("log")


@soak
def test_a_restart_is_retried(client, command, tmp_path):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", b"fine")
    command.start("job", "--processes 1")
    assert dead_letters(client) == []
    (tmp_path / "broken").touch()
    os.kill(command.pids("fine")[0], signal.SIGKILL)
    until(lambda: "retrying in" in command.text("log"))
    (tmp_path / "broken").unlink()
    client.send("jobs", b"fine")
    assert dead_letters(client) == []


def test_signalling_every_process_lets_handlers_finish(client, command, tmp_path):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", b"gated")
    command.start("job", "--processes 1")
    until(lambda: command.pids("gated"))
    for pid in (command.process.pid, *watchdog.descendants(command.process.pid)):
        os.kill(pid, signal.SIGTERM)
    until(lambda: "stopping" in command.text("log"))
    (tmp_path / "gate").touch()
    assert command.process.wait(30) == 0
    assert dead_letters(client) == []


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        ("job", ""),
        pytest.param("async_job", "--processes 1", marks=soak),
        pytest.param("async_job", "", marks=soak),
        pytest.param("job", "--processes 1", marks=soak),
    ],
)
def test_children_of_a_handler_get_default_signals(client, command, handler, options):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"children", b"fine"])
    command.start(handler, options)
    assert dead_letters(client) == []
    assert "stopping" not in command.text("log")


@pytest.mark.parametrize(
    ("handler", "body", "options"),
    [
        ("job", "gil", ""),
        pytest.param("job", "gil", "--processes 1", marks=soak),
        pytest.param("async_job", "block", "", marks=soak),
        ("async_job", "stubborn", ""),
        pytest.param("async_job", "executor", "", marks=soak),
        pytest.param("job", "sleep", "", marks=soak),
        *(
            pytest.param("async_job", body, "--processes 2", marks=soak)
            for body in ("block", "stubborn", "executor", "await")
        ),
    ],
)
def test_sigterm_ends_a_stuck_worker(client, command, handler, body, options):
    client.create_queue("jobs", delivery_limit=1, visibility_timeout="1h")
    client.send("jobs", body.encode())
    command.start(handler, f"--shutdown-timeout 0.1 {options}")
    until(lambda: len(command.pids("subprocess")) == 3 if body == "gil" else command.pids(body))
    assert command.stop() in {1, -signal.SIGKILL}
    until(lambda: all(map(is_dead, command.pids(body) + command.pids("subprocess"))))
    assert [message.body for message in client.receive("jobs", wait=30)] == [body.encode()]


@pytest.mark.parametrize("options", ["", pytest.param("--processes 1", marks=soak)])
def test_sigterm_with_a_non_daemon_thread_and_the_cluster_down(cluster, client, command, tmp_path, options):
    client.create_queue("jobs")
    client.send_many("jobs", [b"thread", b"gated"])
    command.start("job", f"--shutdown-timeout 1 {options}")
    until(lambda: command.pids("gated"))
    cluster.bridge.run(cluster.stop_node("n1"))
    (tmp_path / "gate").touch()
    until(lambda: len(command.pids("done")) == 2)
    command.stop()
    assert json.loads(command.text("out"))["failed"] == 0


@pytest.mark.parametrize("options", [pytest.param("", marks=soak), "--processes 1"])
def test_a_module_that_gevent_patches(client, command, tmp_path, options):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"meet", b"meet", b"reject", *[b"fine"] * 200])
    (tmp_path / "patched").touch()
    command.start("job", f"--concurrency 4 --on-start tasks:start --on-stop tasks:stop {options}")
    assert len(dead_letters(client)) == 1
    assert command.stop() == 0
    assert command.pids("start") == command.pids("stop") != []


PROGRAM = """
import sys, raftq, tasks
def handle(message):
    tasks.job(message)
if {guard}:
    raftq.Worker(handle, ["jobs"], url=sys.argv[1], processes=1).run()
"""


@soak
def test_a_program_with_processes(client, command, tmp_path):
    client.create_queue("jobs", delivery_limit=1)
    client.send("jobs", b"fine")
    (tmp_path / "program.py").write_text(PROGRAM.format(guard="True"))
    command.run("program.py", command.url)
    assert command.process.wait(60) == 1
    assert 'put that under `if __name__ == "__main__":`' in command.text("log")
    (tmp_path / "program.py").write_text(PROGRAM.format(guard='__name__ == "__main__"'))
    command.run("program.py", command.url)
    assert dead_letters(client) == []
    assert command.stop() == 0


def test_a_handler_that_cannot_be_imported_elsewhere_is_refused():
    with pytest.raises(raftq.InvalidArgument, match="top level of a module"):
        raftq.Worker(lambda _: None, "jobs", processes=2)


@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="needs /bin/ps")
def test_processes_can_be_listed_without_proc():
    assert (os.getpid(), os.getppid()) in set(watchdog._parents_from_ps())


@pytest.mark.parametrize("handler", ["job", "async_job"])
def test_a_handlers_fork_does_not_leave_the_middleware(client, command, handler):
    client.create_queue("jobs")
    client.send("jobs", b"fork")
    command.start(handler, "--middleware tasks:report")
    assert dead_letters(client) == []
    assert command.pids("done") == [command.process.pid]
    assert not command.pids("SystemExit")


def test_the_module_of_a_hook_can_configure_logging_in_a_process(client, command):
    client.create_queue("jobs")
    (command.directory / "logs.py").write_text(
        "import logging\nlogging.basicConfig(format='own %(message)s')\ndef start(): logging.error('format')\n"
    )
    command.start("job", "--processes 1 --on-start logs:start")
    until(lambda: "consuming" in command.text("log"))
    assert "own format" in command.text("log")
