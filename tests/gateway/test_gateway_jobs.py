"""Jobs that a real worker has run, in the dashboard and on the command line."""

import html
import json
import re
from contextlib import closing
from types import SimpleNamespace
from uuid import uuid4

import pytest
from dashboard_support import LOGIN, MARKUP, Visitor
from gateway_support import Site
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.jobs import Jobs

TEXT = f"Müller {MARKUP}\x1b[2J\x9b\ud800"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"), admin_password=LOGIN["password"])) as site:
        site.endpoint = site.gateway(client_options=LOGIN)
        site.visitor = Visitor(site.endpoint).log_in(**LOGIN)
        with raftq.Client(site.url, **LOGIN) as site.admin:
            site.token = site.admin.create_token("admin").secret
            yield site


@pytest.fixture
def shop(site, tmp_path):
    prefix = f"{uuid4().hex[:6]}."
    (tmp_path / "token").write_text(site.token)

    def command(*words, status=0):
        login = ["--url", site.url, "--token-file", str(tmp_path / "token")]
        result = CliRunner().invoke(app, [*words, *login], catch_exceptions=False)
        assert result.exit_code == status, result.output
        assert "\x1b[2J" not in result.output
        return json.loads(result.stdout.split("\n")[0]) if "--json" in words else result.output

    def charge(customer):
        raise OSError(f"no bank for {customer}")

    with closing(Jobs(site.url, queue_prefix=prefix, token=site.token)) as jobs:
        spent = jobs.task(name="charge", delivery_limit=1, keep_result=True)(charge)
        refused = jobs.task(name="refund", reject_on=(OSError,))(charge)
        double = jobs.task(name="double", keep_result=True)(lambda number: 2 * number)
        shop = SimpleNamespace(queue=f"{prefix}default", command=command)
        shop.dead, shop.rejected = spent.enqueue(TEXT), refused.enqueue("x")
        shop.done = double.enqueue(21)
        jobs.worker(burst=True).run()
        shop.retrying = spent.enqueue(customer="y")
        site.admin.nack(site.admin.receive(shop.queue, wait=20), delay=900, reason=MARKUP)
        yield shop


def test_the_commands_show_retry_and_cancel(shop):
    command, of_task = shop.command, ("--queue", shop.queue, "--task", "charge")
    shown = command("job", "show", shop.dead.id)
    for part in ("dead (attempts spent)", 'arguments: ("Müller', "Traceback", "failed"):
        assert part in shown
    assert "handler.py" not in shown
    assert f"queue history {shop.queue} 0/2" in command("job", "show", shop.done.id)
    assert "dead (rejected)" in command("job", "show", shop.rejected.id)
    assert command("job", "show", shop.done.id, "--json")["result"] == 42
    listed = command("job", "list", shop.queue, "--state", "retrying", "--json")
    assert (listed["id"], listed["error"]) == (shop.retrying.id, MARKUP)
    assert "the first 2" in command("job", "list", shop.queue, "-n", "2")
    assert "JobNotFound" in command("job", "retry", shop.dead.id, shop.rejected.id + "0", status=1)
    command("job", "cancel", "--queue", shop.queue, status=2)
    assert "would retry 1 job of charge" in command("job", "retry", *of_task, "--dry-run")
    assert "its state is dead" in command("job", "cancel", shop.dead.id)
    assert command("job", "cancel", *of_task, "--json")["cancelled"] == 1
    assert command("job", "retry", shop.dead.id, shop.dead.id, "--json")["retried"] == 1
    states = [job.status().state for job in (shop.dead, shop.rejected, shop.retrying)]
    assert states == ["ready", "dead", "discarded"]


def test_a_task_without_its_module_or_misspelled_gets_a_suggestion(site, shop):
    site.admin.send_many(shop.queue, [b'{"task": "shop.export"}'] * 2)
    site.admin.nack(site.admin.receive(shop.queue, max_messages=1, wait=20), reject=True)
    for words in (["list"], ["retry", "--queue"], ["cancel", "--queue"]):
        for task in ("export", "shop.exprot", "shop.mail"):
            output = shop.command("job", *words, shop.queue, "--task", task)
            assert ("did you mean 'shop.export'?" in output) == (task != "shop.mail")


def test_the_pages_lead_to_a_job_and_mend_it(site, shop):
    visitor, overview = site.visitor, f"/ui/jobs?queue={shop.queue}"
    assert f"charge {shop.queue} 0 0 0 1 1 " in visitor.read("/ui/jobs")
    assert "raftq-results" not in visitor.read("/ui/jobs")
    paths = [overview]
    for path in paths:
        page = visitor.get(path)
        assert page.status == 200
        assert "<img src=x" not in page.text
        links = re.findall(r'href="(/ui/jobs/[^"]*)"', page.text)
        paths += set(map(html.unescape, links)) - set(paths)
    dead = f"/ui/jobs/job?id={shop.dead.id}"
    assert dead in paths
    assert all(part in visitor.read(dead) for part in ("Müller", "Traceback", "attempts spent"))
    assert "Result 42" in visitor.read(f"/ui/jobs/job?id={shop.done.id}")
    assert visitor.get(f"{dead}0").status == 404
    of_task = {"queue": shop.queue, "task": "charge"}
    for permission in ("receive", "send"):
        site.admin.create_user(permission)
        site.admin.grant(permission, [permission], queues=shop.queue)
        user = Visitor(site.endpoint).log_in(password=site.admin.create_token(permission).secret)
        for path in ("/ui/jobs", dead):
            text = user.get(path).text
            assert ("Müller" in text) == (permission == "receive")
            assert not re.search("Traceback|/retry|/cancel", text)
        assert user.post("/ui/jobs/cancel", **of_task).status == 403
        assert user.post("/ui/jobs/job/retry", id=shop.dead.id).status == 403
    assert "Cancelled 1 job." in visitor.read(visitor.do("/ui/jobs/job/cancel", id=shop.retrying.id))
    assert "Retried 1 job." in visitor.read(visitor.do("/ui/jobs/retry", **of_task))
    assert f"charge {shop.queue} 1 0 0 0 0 " in visitor.read(overview)
    assert shop.rejected.status().state == "dead"


def test_every_name_of_a_message_is_accepted(site, shop):
    command, queue, path = shop.command, shop.queue, f"/ui/queues/{shop.queue}"
    sqs_id = re.search(r"Message id (\S+)", site.visitor.read(f"{path}/messages?id=0:1"))[1]
    for name in ("0:1", "0/1", sqs_id, shop.rejected.id, shop.rejected.id[-32:]):
        assert command("queue", "status", queue, name, "--json")["offset"] == 1
        assert command("dead", "peek", queue, name, "--json")["task"] == "refund"
        assert command("dead", "redrive", queue, name, "--dry-run", "--json")["redriven"] == 1
        assert command("job", "show", name, "--queue", queue, "--json")["id"] == shop.rejected.id
        assert 'refund ("x")' in site.visitor.read(f"{path}/messages?id={name}")
    for words in (["0:1"], ["--offset", shop.rejected.id]):
        assert command("queue", "history", queue, *words, "--json")["offset"] == 1
    assert "rejected" in site.visitor.read(f"{path}/history?offset={shop.rejected.id}")
    assert "attempts spent" in site.visitor.read(f"{path}/dead")
    assert f"id={shop.dead.id}" in site.visitor.get(f"{path}/dead").text
    assert "Traceback" in command("dead", "peek", queue, shop.dead.id)
    command("dead", "peek", queue, shop.done.id, status=1)
    command("queue", "history", queue, shop.done.id + "0", status=1)
    command("queue", "cancel", queue, shop.retrying.id + "0", "--ready", status=1)
    assert "cancelled 1" in command("queue", "cancel", queue, shop.retrying.id, "--ready")
