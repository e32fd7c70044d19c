"""`raftq worker --app` as a real process."""

import asyncio
import importlib
import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import jobs_app
import jobs_world as world
import pytest
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app as command_line
from raftq.embedded.launcher.processes import Processes
from raftq.jobs import JobFailed, Jobs

cluster, prefix = world.cluster, world.prefix

pytestmark = pytest.mark.cluster


@pytest.fixture
def app(prefix, monkeypatch):
    monkeypatch.setenv("JOBS_PREFIX", prefix)
    yield importlib.reload(jobs_app)
    jobs_app.jobs.close()


def work(*flags, app="jobs_app:jobs", status=0, **env):
    command = [sys.executable, "-m", "raftq", "worker", "--app", app, "--burst", "--json"]
    done = subprocess.run(
        [*command, *flags],
        cwd=Path(__file__).parent,
        env=os.environ | env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done


def test_handler_processes_use_the_flags_and_report_every_end(app, cluster):
    app.jobs.configure(cluster.url)
    parent, crash, sleep = app.parent.enqueue(1), app.crashes.enqueue(), app.sleeps.enqueue()
    done = work("--processes=1", "--url", cluster.url, JOBS_URL="raftq://127.0.0.1:1")
    assert json.loads(done.stdout) == {"succeeded": 2, "failed": 3, "abandoned": 0}
    assert app.jobs.get(parent.result()).result() == 2
    with pytest.raises(JobFailed, match="killed by SIGKILL"):
        crash.result()
    with pytest.raises(JobFailed, match="soft_time_limit") as failed:
        sleep.result()
    assert "in sleeps" in failed.value.traceback
    assert "WARNING raftq.worker: the handler asks for a retry of jobs_app.child" in done.stderr


def test_the_applications_url_outranks_the_variable(app, cluster):
    app.jobs.configure(cluster.url)
    sleep, other = app.sleeps.enqueue(), app.parent.enqueue(1)
    work("--queue=unruly", JOBS_URL=cluster.url, RAFTQ_URL="raftq://127.0.0.1:1")
    assert (sleep.status().reason, other.status().state) == ("rejected", "ready")


def test_a_burst_waits_for_a_slow_replacement_of_its_process(tmp_path, cluster, prefix):
    """The file is in a package, so its tasks must get the package's name. Each process imports it first."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(
        "import os, time\n"
        "assert os.environ['SET_UP'] == str(os.getpid())\n"
        "def start(): time.sleep(2.5)\n"
        "from raftq.jobs import Jobs\n"
        f"jobs = Jobs({cluster.url!r}, queue_prefix={prefix!r})\n"
        "@jobs.task(key='{account}')\n"
        "def book(account): ...\n"
    )
    (tmp_path / "shop/worker.py").write_text(
        "import os\nos.environ['SET_UP'] = str(os.getpid())\nfrom shop.tasks import jobs\n"
    )
    jobs = Jobs(cluster.url, queue_prefix=prefix)
    book = jobs.task(name="shop.tasks.book", key="{account}")(lambda account: None)
    book.using(delay="1h").enqueue("later")
    sent = [book.enqueue(account) for account in "ab"]
    flags = "--processes=1", "--max-tasks=1", "--on-start=shop.tasks:start"
    work(*flags, app=f"{tmp_path}/shop/worker.py:jobs")
    assert [job.status().state for job in sent] == ["acked", "acked"]
    jobs.close()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "give either"),
        (["jobs_app:jobs"], "use --app"),
        (["json:loads", "--app", "jobs_app:jobs"], "give either"),
        (["--app", "json:loads"], "is function"),
        (["--app", "json"], "has no raftq.jobs.Jobs"),
        (["--app", ":jobs"], "such as tasks:jobs"),
    ],
)
def test_a_wrong_command_says_what_to_do(arguments, text, monkeypatch):
    monkeypatch.setattr("raftq.cli.messages.worker.buffer_output", lambda as_json: None)
    monkeypatch.setattr("raftq.cli.messages.worker.survive_hangup", lambda: None)
    monkeypatch.setattr(sys, "path", list(sys.path))
    result = CliRunner().invoke(command_line, ["worker", *arguments], env={"COLUMNS": "200"})
    assert result.exit_code != 0
    assert text in f"{result.output} {result.exception}"


def test_each_user_needs_only_its_own_rights_over_tls(app, prefix, tmp_path):
    nodes = Processes(1, data=tmp_path, tls=True, admin_password="the admin's password")

    def url_of(user):
        return f"raftqs://{user}:password-of-{user}@{nodes.addresses['n1'].clients}"

    async def prepare():
        await nodes.start()
        async with nodes.client() as admin:
            await admin.create_queue(f"{prefix}children", priorities=10)
            await admin.create_queue(f"{prefix}raftq-results", index_keys=True)
            for user, right in ("site", "send"), ("worker", "receive"):
                await admin.create_user(user, password=f"password-of-{user}")
                await admin.grant(user, [right], queues=f"{prefix}children")

    async def grant(user, right):
        async with nodes.client() as admin:
            await admin.grant(user, [right], queues=f"{prefix}raftq-results")

    try:
        asyncio.run(prepare())
        app.jobs.configure(url_of("site"), tls_ca=nodes.tls_ca)
        job = app.child.enqueue(1)
        flags = "--queue=children", "--url", url_of("worker"), "--tls-ca", str(nodes.tls_ca)
        asyncio.run(grant("worker", "receive"))
        assert "may not send" in " ".join(work(*flags, status=1).stderr.split())
        asyncio.run(grant("worker", "send"))
        work(*flags)
        assert job.status().state == "acked"
        with pytest.raises(raftq.AccessDenied):
            job.result()
        asyncio.run(grant("site", "receive"))
        assert job.result() == 2
        with closing(Jobs(url_of("worker"), queue_prefix=prefix, tls_ca=nodes.tls_ca)) as jobs:
            note = jobs.task(name="note", queue="children")(lambda: None)
            jobs.task(name="charge", queue="children", on_failure=note)(lambda: None)
            with pytest.raises(raftq.AccessDenied, match=f"worker send --queues {prefix}children"):
                jobs.worker(burst=True).run()
    finally:
        nodes.kill_all()
