"""The image's entry point as process 1, which drops every signal that it has no handler for."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftq.embedded import Node

DOCKERFILE = Path(__file__).parents[2] / "deploy/docker/Dockerfile"
ENTRYPOINT = json.loads(re.findall(r"^ENTRYPOINT (.+)", DOCKERFILE.read_text(), re.MULTILINE)[0])
ISOLATE = ["env", "--default-signal", "unshare", "--map-root-user", "--pid", "--kill-child"]
COMMANDS = [
    "node --name n1 --data data --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0",
    "gateway --listen 127.0.0.1:0",
    "gateway --listen 127.0.0.1:0 --workers 2",
    "worker builtins:print --queue jobs",
    "worker builtins:print --queue jobs --processes 1",
    "tail jobs",
    "mirror jobs --from {url} --to {other}",
]


@contextmanager
def container(directory, command, **variables):
    """Yields the `unshare` process, which passes on the exit status, and the pid of its process 1."""
    trial = [*ISOLATE, *ENTRYPOINT[:-1], "true"]
    if subprocess.run(trial, check=False).returncode:
        pytest.skip("needs GNU env, and user and pid namespaces")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with subprocess.Popen(
        [*ISOLATE, *ENTRYPOINT, *command.split()],
        cwd=directory,
        env=os.environ | {"PATH": path, **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            while not (pid := children.read_text().strip()) or "python" not in (
                Path(f"/proc/{pid}/exe").readlink().name
            ):
                assert process.poll() is None
                time.sleep(0.001)
            yield process, int(pid)
        finally:
            process.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_during_the_start_of_the_interpreter_ends_the_command(tmp_path, number):
    (tmp_path / "sitecustomize.py").write_text("print(flush=True); input()")
    path = os.pathsep.join([str(tmp_path), *sys.path])
    with container(tmp_path, COMMANDS[0], PYTHONPATH=path) as (process, pid):
        process.stdout.readline()
        os.kill(pid, number)
        process.communicate(b"\n", timeout=60)
        assert process.returncode == 128 + number


def test_a_node_that_has_started_stops_gracefully(tmp_path):
    with container(tmp_path, f"{COMMANDS[0]} --json") as (process, pid):
        assert json.loads(process.stdout.readline())["node"] == "n1"
        os.kill(pid, signal.SIGTERM)
        assert json.loads(process.communicate(timeout=60)[0])["stopped"]
        assert process.returncode == 0


@pytest.mark.soak
@pytest.mark.parametrize("command", COMMANDS)
def test_one_sigterm_at_any_moment_of_the_start_is_enough(tmp_path, command):
    with Node(data=tmp_path / "a") as node, Node(data=tmp_path / "b") as other, node.client() as client:
        command = command.format(url=node.url, other=other.url)
        client.create_queue("jobs")
        for seconds in (0, *(0.02 * 1.5**step for step in range(13))):
            with container(tmp_path, command, RAFTQ_URL=node.url) as (process, pid):
                time.sleep(seconds)
                os.kill(pid, signal.SIGTERM)
                process.communicate(timeout=20)
                assert process.returncode in (0, 143), seconds
