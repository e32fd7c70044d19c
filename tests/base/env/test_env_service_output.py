"""The output of a service, in real processes whose collector reads, stalls, trickles or leaves."""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
import tty

import pytest

from raftq.base.env.service_output import BACKLOG_BYTES

PRELUDE = """
import logging, os, signal, sys, threading, time, warnings
from raftq.base.env.service_output import buffer_output, dropped_lines, exit_at_once
from raftq.base.env.signals import exit_after
from raftq.base.env.stdio import prepare_streams
early = logging.getLogger("early")
early.addHandler(logging.StreamHandler())
prepare_streams()
buffer_output(as_json="json" in sys.argv)
def flood(stream, lines=3000):
    for number in range(lines):
        print(f"{number:0999}", file=stream)
"""


class Collector:
    """Both ends of a pipe, a named pipe, a socket or a terminal."""

    def __init__(self, kind, directory):
        if kind == "pipe":
            self.reader, self.writer = os.pipe()
        elif kind == "socket":
            self.reader, self.writer = (end.detach() for end in socket.socketpair())
        elif kind == "terminal":
            self.reader, self.writer = os.openpty()
            tty.setraw(self.writer)
        else:
            os.mkfifo(directory / "log")
            self.reader = os.open(directory / "log", os.O_RDONLY | os.O_NONBLOCK)
            self.writer = os.open(directory / "log", os.O_WRONLY)
            os.set_blocking(self.reader, True)

    def fill(self):
        os.set_blocking(self.writer, False)
        for size in (4096, 1):
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(self.writer, b"\n" * size)
        os.set_blocking(self.writer, True)

    def read_until(self, text, *, pause_seconds=0):
        output = bytearray()
        while text.encode() not in output[-8192:]:
            output += os.read(self.reader, 4096)
            time.sleep(pause_seconds)
        return output.decode()


@pytest.fixture
def collector(request, tmp_path):
    opened = Collector(getattr(request, "param", "pipe"), tmp_path)
    yield opened
    os.close(opened.reader)
    os.close(opened.writer)


@contextlib.contextmanager
def service(program, *arguments, **streams):
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE} | streams
    command = [sys.executable, "-c", PRELUDE + program, *arguments]
    with subprocess.Popen(command, text=True, **streams) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("collector", ["pipe", "named pipe", "socket", "terminal"], indirect=True)
def test_a_stall_drops_the_oldest_lines_and_one_line_counts_them(collector):
    program = "flood(sys.stderr); print(dropped_lines()); input()"
    with service(program, stderr=collector.writer) as process:
        dropped = int(process.stdout.readline())
        assert os.get_blocking(collector.writer)
        lines = collector.read_until("02999\n").splitlines()
    (gap,) = (position for position, line in enumerate(lines) if not line.isdigit())
    assert lines.pop(gap) == f"raftq: dropped {dropped} log lines that stderr did not take"
    assert list(map(int, lines)) == [*range(gap), *range(gap + dropped, 3000)]
    assert 1000 * (len(lines) - gap) <= BACKLOG_BYTES + 1000


def test_a_gap_in_standard_output_is_reported_on_standard_error(collector):
    program = "flood(sys.stdout); print(dropped_lines(), file=sys.stderr); input()"
    with service(program, "json", stdout=collector.writer, stderr=subprocess.PIPE) as process:
        dropped = int(process.stderr.readline())
        assert all(map(str.isdigit, collector.read_until("02999\n").splitlines()))
        report = json.loads(process.stderr.readline())
    assert (report["lines"], report["stream"]) == (dropped, "stdout")


@pytest.mark.parametrize("kind", ["pipe", "file"])
def test_a_collector_that_keeps_up_gets_every_line_before_sigkill(kind, tmp_path):
    program = "flood(sys.stdout, 20); early.error('last'); os.kill(os.getpid(), signal.SIGKILL)"
    with (tmp_path / "log").open("w") as file:
        stdout = file if kind == "file" else subprocess.PIPE
        with service(program, stdout=stdout, stderr=subprocess.STDOUT) as process:
            output = process.communicate()[0] or (tmp_path / "log").read_text()
    assert output.splitlines() == [*(f"{number:0999}" for number in range(20)), "last"]


def test_a_burst_beyond_the_buffer_loses_nothing_in_a_file(tmp_path):
    with (tmp_path / "log").open("w") as file, service("flood(sys.stdout)", stdout=file) as process:
        assert process.wait() == 0
    assert list(map(int, (tmp_path / "log").read_text().split())) == list(range(3000))


@pytest.mark.parametrize(
    ("ending", "last_words"),
    [
        ("raise ValueError('fatal')", "ValueError: fatal"),
        ("sys.exit('fatal')", "fatal"),
        ("print('fatal', end='', file=sys.stderr); exit_at_once(1)", "fatal"),
        ("exit_after(0); time.sleep(60)", "exiting"),
    ],
)
def test_the_last_lines_wait_for_a_collector_that_is_behind(collector, ending, last_words):
    collector.fill()
    program = f"early.error('before'); print(); {ending}"
    with service(program, stderr=collector.writer) as process:
        process.stdout.readline()
        time.sleep(0.1)
        assert collector.read_until(last_words).split()[0] == "before"
        assert process.wait() == 1


def test_a_slow_collector_gets_the_last_lines_rather_than_old_ones(collector):
    program = "flood(sys.stderr); print(); sys.exit('fatal')"
    with service(program, stderr=collector.writer) as process:
        process.stdout.readline()
        output = collector.read_until("fatal", pause_seconds=0.02)
    lines = re.findall(r"^\d+$", output, re.MULTILINE)
    assert len(lines) + sum(map(int, re.findall(r"dropped (\d+)", output))) == 3000


def test_no_kind_of_output_keeps_a_stalled_process_from_exiting(collector):
    collector.fill()
    program = """
early.error("a handler from before the buffer")
logging.getLogger("asyncio").error("the last resort")
warnings.warn("a warning")
sys.stdout.buffer.write(b"bytes")
print("the original", file=sys.__stderr__)
class Finalized:
    def __del__(self, write=sys.stderr.write):
        write("during finalization\\n")
finalized = Finalized()
sys.exit(7)
"""
    with service(program, stdout=collector.writer, stderr=collector.writer) as process:
        assert process.wait(30) == 7


def test_a_fork_neither_repeats_the_backlog_nor_inherits_a_lock(collector):
    collector.fill()
    program = """
warnings.simplefilter("ignore")
sys.stderr.write("backlog\\n")
is_forking = True
def chatter():
    while is_forking:
        print(file=sys.stderr)
threading.Thread(target=chatter).start()
for number in range(5):
    if os.fork() == 0:
        sys.stderr.write(f"child-{number}\\n")
        os.read(0, 1)
        exit_at_once(0)
is_forking = False
print()
for _ in range(5):
    os.wait()
sys.stderr.write("end\\n")
"""
    with service(program, stderr=collector.writer) as process:
        process.stdout.readline()
        process.stdin.close()
        words = collector.read_until("end").split()
    assert sorted(words) == ["backlog", *(f"child-{number}" for number in range(5)), "end"]


def test_a_fork_that_skips_exit_handlers_loses_nothing_to_a_slow_collector(collector):
    program = """
import multiprocessing
fork = multiprocessing.get_context("fork").Process(target=flood, args=(sys.stderr, 200))
fork.start()
fork.join(0.5)
print()
fork.join()
sys.stderr.write("end\\n")
"""
    with service(program, stderr=collector.writer) as process:
        process.stdout.readline()
        lines = collector.read_until("end").splitlines()
    assert lines == [*(f"{number:0999}" for number in range(200)), "end"]


def test_a_closed_pipe_drops_lines_without_a_report_for_each():
    reader, writer = os.pipe()
    os.close(reader)
    program = """
flood(sys.stdout, 50)
while dropped_lines() < 50:
    time.sleep(0.01)
sys.exit(dropped_lines())
"""
    with service(program, stdout=writer, stderr=subprocess.PIPE) as process:
        os.close(writer)
        assert (process.communicate()[1], process.returncode) == ("", 50)


@pytest.mark.parametrize("collector", ["named pipe"], indirect=True)
def test_a_collector_that_was_replaced_learns_what_it_missed(collector, tmp_path):
    os.close(collector.reader)
    program = """
flood(sys.stderr, 2)
while dropped_lines() < 2:
    time.sleep(0.01)
print()
input()
early.error("back")
"""
    with service(program, stderr=collector.writer) as process:
        process.stdout.readline()
        collector.reader = os.open(tmp_path / "log", os.O_RDONLY)
        process.communicate("\n")
    output = collector.read_until("did not take\n")
    assert output == "back\nraftq: dropped 2 log lines that stderr did not take\n"
