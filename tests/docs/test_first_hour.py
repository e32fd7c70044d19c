"""The README and the tutorial work as written, except that the cluster takes free ports."""

import os
import re
import signal
import subprocess
import sys
import tomllib
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from support.waiting import until

ROOT = Path(__file__).resolve().parents[2]
DEV_URL = "raftq://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"

pytestmark = pytest.mark.cluster


def blocks(page, language):
    return re.findall(f"```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)


class Terminals:
    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1"}

    def run(self, script):
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, name, command):
        """Returns a function that presses Ctrl-C."""
        with (self.directory / name).open("w") as output:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

        def stop():
            process.send_signal(signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                return process.wait(40)
            return process.kill()

        self._stack.callback(stop)
        return stop

    def shows(self, name, pattern):
        return until(lambda: re.search(pattern, (self.directory / name).read_text()), every=0.1)

    def start_cluster(self, block):
        install, dev = (line.partition(" #")[0].strip() for line in block.splitlines())
        extra = re.fullmatch(r'pip install "\.\[(\w+)\]"', install)[1]
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        assert f"--{extra}" in dev
        assert extra in project["optional-dependencies"]
        self.start("dev", f"{dev} --port 0")
        self.shows("dev", "Ctrl-C stops")
        self.environment["RAFTQ_URL"] = self.shows("dev", r"raftq://\S+")[0]


@pytest.fixture
def terminals(tmp_path):
    with ExitStack() as stack:
        yield Terminals(tmp_path, stack)


def test_the_readme(terminals):
    start, use, _ = blocks("README.md", "sh")
    terminals.start_cluster(start)
    *commands, worker = use.splitlines()
    terminals.run("\n".join(commands))
    terminals.start("worker", worker)
    terminals.shows("worker", "got b'hello'")
    dashboard = terminals.shows("dev", r"http://\S+/ui")[0]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(dashboard) as page:
        assert b"jobs" in page.read()


@pytest.mark.parametrize("page", ["README.md", "docs/guide/tasks.md"])
def test_the_first_task(terminals, tmp_path, raftq_cluster, page):
    for name, code in zip(["tasks.py", "app.py"], blocks(page, "python"), strict=False):
        assert code.startswith(f"# {name}")
        (tmp_path / name).write_text(code.replace("raftq://127.0.0.1:7400", raftq_cluster.url))
    terminals.start("worker", "raftq worker --app tasks:jobs")
    terminals.start("app", "python app.py")
    terminals.shows("app", "500 rows")


def test_the_tutorial(terminals, tmp_path):
    page = "docs/guide/tutorial.md"
    start, send, worker, look, redrive, describe, kill = blocks(page, "sh")
    *files, fix = blocks(page, "python")
    terminals.start_cluster(start)
    for code in files:
        name = code.splitlines()[0].removeprefix("# ")
        (tmp_path / name).write_text(code.replace(DEV_URL, terminals.environment["RAFTQ_URL"]))

    assert "stored bob@example.org at offset 1" in terminals.run(send)
    stop = terminals.start("worker", worker)
    terminals.shows("worker", "delivered to ada")
    until(lambda: "KeyError" in terminals.run(look.splitlines()[0]), every=0.1)
    assert "bob@example.org" in terminals.run(look)

    assert stop() == 0
    handler = tmp_path / "mail.py"
    handler.write_text(re.sub(r"SERVERS = .*\n", fix, handler.read_text()))
    terminals.start("worker", worker)
    terminals.run(redrive)
    terminals.shows("worker", "delivered to bob")

    leader = re.search(r"\bn\d\b", terminals.run(describe))[0]
    process = terminals.shows("dev", rf"process ids:.*{leader} (\d+)")[1]
    assert "stored bob@example.org at offset 3" in terminals.run(kill.replace("PID", process))
    terminals.shows("worker", "(?s)delivered to ada.*delivered to bob")
