"""Plants a password and a token, and searches everything that raftq shows for them."""

import asyncio
import json
import logging
import os
import pickle
import re
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import celery
import pytest
import typer
from celery.worker.consumer.connection import Connection as ConnectionStep
from kombu import Connection
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from typer.testing import CliRunner

import raftq
import raftq.contrib.kombu
from raftq.base.redaction import redact
from raftq.cli.framework.shared_options import ServerOptions
from raftq.cli.main import app
from raftq.client import tracing
from raftq.client.transport.url import parse_url
from raftq.embedded import Node
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings
from raftq.spark.cluster_connection import Connection as SparkConnection

PASSWORD = "Zq9planted7Xy"
WRONG_TOKEN = f"rqt_{'1' * 16}.{'5ec2e7' * 10}5ec2"
MALFORMED = [
    *(f"raftq://admin:{PASSWORD}{rest}" for rest in ("@", "@host:0", "@host/path", "@[::1")),
    *(f"{scheme}admin:{PASSWORD}@127.0.0.1:99999" for scheme in ("", "amqp://", "raftq:/")),
    f"raftq://admin:{PASSWORD} /;{PASSWORD}@127.0.0.1:0",
    f"raftq://127.0.0.1:1?password={PASSWORD}",
    f"raftq://{WRONG_TOKEN}",
    f"raftq://{WRONG_TOKEN}@127.0.0.1:0",
]


class Planted:
    """A secured node whose administrator has the password and a token."""

    def __init__(self, node, token):
        self.node, self.token = node, token
        logins = [f"admin:{PASSWORD}", token, f"admin:{token}"]
        self.urls = [node.url.replace("://", f"://{login}@") for login in logins]
        logins = [f"nobody:{PASSWORD}", WRONG_TOKEN]
        self.refused = [node.url.replace("://", f"://{login}@") for login in logins]

    def check(self, *shown):
        text = "\n".join(map(str, shown))
        assert text.strip(), "nothing was shown"
        parts = (PASSWORD, self.token[21:33], self.token[-12:], WRONG_TOKEN[-12:])
        assert [line for line in text.splitlines() if any(each in line for each in parts)] == []


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    data = tmp_path_factory.mktemp("node")
    with Node(data=data, admin_password=PASSWORD, admin_listen="127.0.0.1:0") as node:
        with node.client() as admin:
            admin.create_queue("q")
            planted = Planted(node, admin.create_token().secret)
        yield planted
        planted.check(fetch(f"http://{node.admin_address}/metrics"))
    planted.check(*(path.read_bytes() for path in data.rglob("*") if path.is_file()))


@pytest.fixture
def planted(cluster, caplog):
    """Also searches what the node and the clients log during the test."""
    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.DEBUG, "raftq")
    yield cluster
    records = caplog.get_records("call")
    cluster.check("logs", *map(logging.Formatter().format, records))


def fetch(url, form=None, headers=None, handlers=()):
    request = Request(url, form and urlencode(form).encode(), headers or {})
    try:
        response = build_opener(ProxyHandler({}), *handlers).open(request, timeout=30)
    except HTTPError as error:
        response = error
    with response:
        return response.read().decode()


def failure(work, *arguments, **options):
    with pytest.raises(Exception) as raised:
        work(*arguments, **options)
    return repr(raised.value) + "".join(traceback.format_exception(raised.value))


@cache
def program():
    return typer.main.get_command(app)


@pytest.fixture(autouse=True)
def _build_the_commands_once(monkeypatch):
    monkeypatch.setattr(typer.testing, "_get_command", lambda _: program())


def commands(command=None, path=()):
    command = command or program()
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(child, (*path, name))
    if not hasattr(command, "commands"):
        yield path, command


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("'raftq://a:p@ss@h:1'", "'raftq://a:**@h:1'"),
        ("/x/raftqs:/a:pass@h", "/x/raftqs:/a:**@h"),
        ("a:pass@h:1", "a:**@h:1"),
        ("raftq://a:two words@h", "raftq://a:**@h"),
        (f"raftq://a:{'x' * 90}", "raftq://a:**"),
        (WRONG_TOKEN[:40], f"{WRONG_TOKEN[:21]}**"),
        ("raftq://h:7400,i:7400: user a@b.example lacks send", None),
        ("put USER:PASSWORD@ before raftq://HOST:PORT[,HOST:PORT...] or raftq://TOKEN@HOST", None),
        ("raftq://[::1]:7400 and a@b", None),
    ],
)
def test_redaction_keeps_the_rest(text, shown):
    assert redact(text) == (shown or text) == redact(redact(text))


def test_representations(planted):
    for url in planted.urls:
        with raftq.Client(url) as client, raftq.FederatedClient(url) as federated:
            federated.add_cluster("home", url)
            planted.check(
                [client, federated, federated.status(), client.status(), client.whoami()],
                [client.list_users(), client.list_tokens(), planted.node],
                [parse_url(url), parse_url(url).with_login(), ServerOptions(url, 1.0)],
                [Settings(url=url), SparkConnection.resolve(url), raftq.Worker(print, "q", url=url)],
            )


def test_tracebacks(planted, tmp_path):
    def connect(kind, url):
        with kind(url):
            pass

    for url in (*MALFORMED, *planted.refused):
        planted.check(*(failure(connect, k, url) for k in (raftq.Client, raftq.FederatedClient)))
    for url in MALFORMED:
        planted.check(failure(SparkConnection.resolve, url))
        planted.check(failure(lambda url=url: Node(data=tmp_path, join=url).open()))
    with raftq.Client(planted.urls[0]) as client:
        for misplaced in (planted.urls[0], planted.urls[1], planted.token):
            planted.check(
                failure(client.send, misplaced, b""),
                failure(client.create_token, misplaced),
                failure(client.grant, "admin", [misplaced]),
                failure(raftq.Client, planted.node.url, timeout=misplaced),
                failure(raftq.Client, planted.node.url, act_as=misplaced),
            )


def test_traces(planted, monkeypatch):
    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    monkeypatch.setattr(tracing, "is_enabled", True)
    for url in planted.urls:
        with raftq.Client(url) as client, provider.get_tracer("test").start_as_current_span("work"):
            client.send("q", b"traced")
            messages = client.receive("q", wait=30)
            with suppress(raftq.RaftqError), raftq.process_span(messages[0]):
                client.ack(messages)
                client.send(url, b"")
            planted.check([message.headers for message in messages])
    planted.check(*(span.to_json() for span in spans.get_finished_spans()))


def run(*arguments, **environment):
    result = CliRunner().invoke(app, arguments, env=environment)
    crash = None if isinstance(result.exception, SystemExit) else result.exception
    return result.output + ("".join(traceback.format_exception(crash)) if crash else "")


def test_help_shows_nothing_from_the_environment(planted, monkeypatch):
    for path, command in commands():
        variables = [each.envvar for each in command.params if each.envvar]
        if variables and (path[-1] in {"node", "gateway", "export", "worker"}):
            for name in variables:
                monkeypatch.setenv(name, planted.urls[0])
            planted.check(run(*path, "--help"))


@pytest.mark.parametrize(
    "line",
    [
        "cluster status",
        "queue describe q --json",
        "queue describe missing",
        "send q body",
        "top --once",
        "user whoami",
        "user token list --json",
        "federation add home URL",
        "federation status",
        "mirror missing --to URL --once",
    ],
)
def test_commands(planted, line):
    for url in (*planted.urls[:2], MALFORMED[1]):
        planted.check(run(*line.replace("URL", url).split(), "--url", url))


@pytest.mark.parametrize(
    "line",
    [
        "X",
        "queue X",
        "cluster status X",
        "queue describe X",
        "queue list --timeout X",
        "queue list --url X --url X --token-file X",
        "queue list --json=X",
        "send q --file X",
        "user token revoke X X",
        "worker X --queue q",
        "log verify X",
        "node --config X",
        "gateway --listen X",
    ],
)
def test_misplaced_arguments(planted, line):
    for value in (planted.urls[0], planted.token):
        planted.check(run(*line.replace("X", value).split(), RAFTQ_URL=planted.urls[1]))


def test_misplaced_passwords_and_variables(planted):
    planted.check(
        run("user", "create", "shop", PASSWORD),
        run("user", "create", "shop", f"--password={PASSWORD}"),
        run("federation", "status", RAFTQ_CLUSTER_LOGINS=PASSWORD, RAFTQ_URL=planted.urls[1]),
        run("queue", "list", RAFTQ_TOKEN_FILE=planted.token, RAFTQ_URL=planted.node.url),
        run("queue", "list", RAFTQ_USER=planted.token, RAFTQ_URL=planted.node.url),
    )


def test_gateway_and_dashboard(planted):
    def visit(endpoint):
        cookie = {"Cookie": f"raftq_session=supplied.{planted.token}"}
        pages = [fetch(f"{endpoint}/ui{path}", None, cookie) for path in ("", "/queue?name=q")]
        assert "admin" in pages[0]
        pages += [fetch(f"{endpoint}{path}") for path in ("/metrics", "/health/ready", "/")]
        cookies = [HTTPCookieProcessor()]
        blank = fetch(f"{endpoint}/ui/login", handlers=cookies)
        csrf = re.search('name="csrf" value="(.*?)"', blank)[1]
        for user, password in (("nobody", PASSWORD), (WRONG_TOKEN, "x"), ("", WRONG_TOKEN)):
            form = {"user": user, "password": password, "csrf": csrf}
            pages.append(fetch(f"{endpoint}/ui/login", form, handlers=cookies))
            assert "Wrong user" in pages[-1]
        return pages

    async def main():
        async with serving(Settings(url=planted.urls[0], port=0)) as endpoint:
            planted.check(*await asyncio.to_thread(visit, endpoint))

    asyncio.run(main())


def test_kombu_and_celery_reports_show_no_secret(planted):
    celery.signals.worker_init.send(None)
    url, token = planted.node.url, planted.token
    logins = [{"token": token}, {"user": "admin", "password": PASSWORD}]
    settings = [
        *({"broker_url": each} for each in (*planted.urls, planted.urls, ";".join(planted.urls[1:2] * 2))),
        *({"broker_url": url, "broker_transport_options": each} for each in logins),
        {"broker_url": url, "broker_transport_options": {"credentials": [token].pop}},
        {"broker_url": url, "broker_user": token},
        {"broker_url": url.replace("://", f"://admin:{PASSWORD};{PASSWORD}@")},
    ]
    for given in settings:
        for prefix in ("", "CELERY_"):
            with celery.Celery(set_as_current=False) as application:
                named = {(prefix + k).upper() if prefix else k: v for k, v in given.items()}
                application.config_from_object(named, namespace=prefix[:-1] or None)
                link = application.connection()
                shown = [link.info(), ConnectionStep.info(None, SimpleNamespace(connection=link))]
                with suppress(raftq.InvalidArgument):  # The list has different logins.
                    shown += [repr(link), application.conf.table(), application.bugreport()]
                planted.check(*shown)
    for each in (*planted.refused, *MALFORMED[:3]):
        planted.check(failure(Connection(each).connect))


def test_a_copy_of_a_kombu_connection_still_logs_in(planted):
    original = Connection(planted.urls[1])
    for link in (original.clone(), pickle.loads(pickle.dumps(original)), Connection(**original.info())):
        with link:
            assert link.connect()
    assert Connection("memory://a:b@c").info()["password"] == "b"


def arguments_of_children(pid):
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError):
            for child in (task / "children").read_text().split():
                yield Path(f"/proc/{child}/cmdline").read_text()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("line", "ready"),
    [
        ("celery -A tasks worker -c 1 -l debug -n w@test", r"ready\."),
        ("raftq worker json:dumps --queue q", "TypeError"),
        ("raftq gateway --listen 127.0.0.1:0 --workers 2", "dashboard"),
    ],
)
def test_processes(planted, tmp_path, line, ready):
    (tmp_path / "tasks.py").write_text("import celery, raftq.contrib.kombu\napp = celery.Celery()\n")
    variables = os.environ | dict.fromkeys(("RAFTQ_URL", "CELERY_BROKER_URL"), planted.urls[1])
    with raftq.Client(planted.urls[1]) as client:
        client.send("q", b"work")
    python, log = [sys.executable, "-u", "-m"], tmp_path / "log"
    options = {"cwd": tmp_path, "env": variables, "stderr": subprocess.STDOUT}
    with log.open("w") as output, subprocess.Popen([*python, *line.split()], stdout=output, **options) as process:
        try:
            while not re.search(ready, log.read_text()):
                assert process.poll() is None, log.read_text()
                time.sleep(0.1)
            for question in ("stats", "conf", "report") if "celery" in line else ():
                asking = [*python, "celery", "-A", "tasks", "inspect", "--json", "-t", "20"]
                reply = subprocess.check_output([*asking, "-d", "w@test", question], **options)
                planted.check(json.loads(reply.splitlines()[-1]))
            planted.check("arguments", *arguments_of_children(process.pid))
        finally:
            process.terminate()
    planted.check(log.read_text())
