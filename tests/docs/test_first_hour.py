"""The README, the tutorial and the openings of guides work as written, but on free ports."""

import json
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
DEV_URL = r"raftq://127.0.0.1:7400(,127.0.0.1:7401,127.0.0.1:7402)?"
TUTORIAL = "docs/tasks/tutorial.md"

pytestmark = pytest.mark.cluster


def blocks(page, language):
    return re.findall(f"```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)


def block_with(page, language, text):
    [block] = [each for each in blocks(page, language) if text in each]
    return block


def readme(heading, language):
    """The blocks in one section of the README."""
    section = (ROOT / "README.md").read_text("utf-8").partition(f"\n## {heading}\n")[2]
    return re.findall(f"```{language}\n(.*?)```", section.partition("\n## ")[0], re.DOTALL)


class Terminals:
    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment = os.environ | {"PATH": path, "PYTHONUNBUFFERED": "1"}

    def run(self, script, status=0):
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr if status else done.stdout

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
        stop = self.start("dev", f"{dev} --port 0")
        self.shows("dev", "Ctrl-C stops")
        self.environment["RAFTQ_URL"] = self.shows("dev", r"raftq://\S+")[0]
        return stop

    def save(self, files, url):
        """Writes each block to the file that its first line names, with this cluster's URL."""
        for code in files:
            name = code.splitlines()[0].removeprefix("# ")
            (self.directory / name).write_text(re.sub(DEV_URL, url, code))


@pytest.fixture
def terminals(tmp_path):
    with ExitStack() as stack:
        yield Terminals(tmp_path, stack)


def test_the_readme(terminals):
    [start, greet, _scripts], [use] = readme("Start a cluster", "sh"), readme("Run tasks", "sh")
    terminals.start_cluster(start)
    assert terminals.run(greet).splitlines()[-1].endswith("hello")
    terminals.save(readme("Run tasks", "python"), terminals.environment["RAFTQ_URL"])
    worker, send, fail, look = use.splitlines()
    terminals.start("worker", worker.removesuffix(" &"))
    assert "delivered to ada" in terminals.run(send)
    assert "JobFailed" in terminals.run(fail, status=1)
    until(lambda: "KeyError" in terminals.run(look), every=0.1)
    dashboard = terminals.shows("dev", r"http://\S+/ui")[0]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(dashboard) as page:
        assert b"default" in page.read()


def test_the_readmes_load(terminals, raftq_cluster):
    command = re.sub(DEV_URL, raftq_cluster.url, readme("Measure a load", "sh")[0].strip())
    report = json.loads(terminals.run(f"{command} --rate 100 --seconds 1 --json || true"))  # It may not keep up.
    assert report["received"] == report["sent"] > 0


@pytest.mark.spark
def test_the_readmes_audit_passes_after_its_client_has_run(terminals, raftq_cluster):
    [program] = readme("Use the client", "python")
    (terminals.directory / "orders.py").write_text(re.sub(DEV_URL, raftq_cluster.url, program))
    assert terminals.run("python orders.py") == "received b'two coffees'\nread 0 b'two coffees'\n"
    _install, audit = readme("Audit the log", "sh")[0].splitlines()
    assert "passed" in terminals.run(re.sub(DEV_URL, raftq_cluster.url, audit)).lower()


def test_the_first_task(terminals, raftq_cluster):
    terminals.save(blocks("docs/tasks/tasks.md", "python")[:2], raftq_cluster.url)
    terminals.start("worker", "raftq worker --app tasks:jobs")
    terminals.start("app", "python app.py")
    terminals.shows("app", "500 rows")


def follow_the_tutorial_up_to_the_audit(terminals):
    start, worker, send, fail, look, retry, describe, kill, _ = blocks(TUTORIAL, "sh")
    *files, fix = blocks(TUTORIAL, "python")
    stop_cluster = terminals.start_cluster(start)
    terminals.save(files, terminals.environment["RAFTQ_URL"])
    stop_worker = terminals.start("worker", worker)
    assert "delivered to ada" in terminals.run(send)

    assert "JobFailed" in terminals.run(fail, status=1)
    list_dead, show = look.splitlines()
    job_id = until(lambda: re.match(r"default:\S+", terminals.run(list_dead)), every=0.1)[0]
    show = show.replace("ID", job_id)
    assert re.search("(?s)bob@example.org.*attempt.*Traceback.*KeyError", terminals.run(show))

    assert stop_worker() == 0
    module = terminals.directory / "mail.py"
    module.write_text(re.sub(r"SERVERS = .*\n", fix, module.read_text()))
    stop_worker = terminals.start("worker", worker)
    assert "retried 1 job" in terminals.run(retry)
    until(lambda: "delivered to bob" in terminals.run(show), every=0.1)

    leader = re.search(r"\bn\d\b", terminals.run(describe))[0]
    process = terminals.shows("dev", rf"process ids:.*{leader} (\d+)")[1]
    (terminals.directory / "after-the-kill").write_text(terminals.run(kill.replace("PID", process)))
    assert stop_worker() == 0
    stop_cluster()


@pytest.fixture(scope="session")
def after_the_tutorial(tmp_path_factory):
    """The terminals before the audit, with every process stopped. Other files run between its two tests."""
    with ExitStack() as stack:
        terminals = Terminals(tmp_path_factory.mktemp("tutorial"), stack)
        follow_the_tutorial_up_to_the_audit(terminals)
    return terminals


@pytest.mark.end_to_end
def test_the_tutorial(after_the_tutorial):
    assert "delivered to eve" in (after_the_tutorial.directory / "after-the-kill").read_text()


@pytest.mark.spark
def test_the_tutorial_ends_with_an_audit_that_passes(after_the_tutorial):
    _install, audit = blocks(TUTORIAL, "sh")[-1].splitlines()
    assert "passed" in after_the_tutorial.run(audit).lower()


def test_the_first_worker(terminals, raftq_cluster):
    terminals.environment["RAFTQ_URL"] = raftq_cluster.url
    terminals.save(blocks("docs/guide/workers.md", "python")[:1], raftq_cluster.url)
    script = blocks("docs/guide/workers.md", "sh")[0].strip()
    assert "resizing cat.jpg" in terminals.run(f"{script} --burst")


@pytest.mark.parametrize("option", ["admin-listen", "processes"])
def test_a_worker_command(terminals, raftq_cluster, raftq_client, option):
    terminals.environment["RAFTQ_URL"] = raftq_cluster.url
    command = block_with("docs/guide/workers.md", "sh", f"--{option}").strip().replace(":9100", ":0")
    handler, queue = re.search(r"tasks:(\w+) --queue (\w+)", command).groups()
    module = blocks("docs/guide/workers.md", "python")[0].replace("resize", handler)
    terminals.save([module], raftq_cluster.url)
    raftq_client.create_queue(queue)
    raftq_client.send(queue, b"cat.jpg")
    assert "resizing cat.jpg" in terminals.run(f"{command} --burst")


def test_the_first_test(terminals):
    example = block_with("docs/guide/embedding.md", "python", "def test_")
    (terminals.directory / "test_reminders.py").write_text(example)
    assert "1 passed" in terminals.run("python -m pytest --basetemp=scratch test_reminders.py")


def save_celery_application(terminals, url, settings=""):
    application = blocks("docs/tasks/celery.md", "python")[0]
    application, replaced = re.subn(r'broker="[^"]+"', f'broker="{url}"', application)
    assert replaced == 1
    (terminals.directory / "tasks.py").write_text(application + settings)


def test_the_first_celery_task(terminals, raftq_cluster):
    save_celery_application(terminals, raftq_cluster.url)
    terminals.start("worker", "celery -A tasks worker --pool solo --without-mingle")
    assert terminals.run("python -c 'import tasks; print(tasks.add.delay(1, 2).get(60))'") == "3\n"


def test_celery_limits(terminals, raftq_cluster, raftq_client):
    settings = block_with("docs/tasks/celery.md", "python", "x-fair")
    save_celery_application(terminals, raftq_cluster.url, settings)
    terminals.run("python tasks.py")
    assert raftq_client.describe_queue("sync").options["max_in_flight_per_key"] == 2
    [message] = raftq_client.receive("sync", wait=10)
    assert message.key == b"customer-7"


def test_celery_dead_letters(terminals, raftq_cluster, raftq_client):
    settings = block_with("docs/tasks/celery.md", "python", "x-delivery-limit")
    save_celery_application(terminals, raftq_cluster.url, settings)
    terminals.run("python -c 'import tasks; tasks.add.delay(1, 2)'")
    options = raftq_client.describe_queue("celery").options
    assert options["delivery_limit"] == 4  # The first delivery, and three more.
    assert options["dead_letter_queue"] == "kombu.dead-letters"
