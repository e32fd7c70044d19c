"""A command imports only what it runs, and a server imports all of that before it serves."""

import json
import signal
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
import typer

import raftq
from raftq.cli.main import app
from raftq.embedded import Node

REPORTING = """
import atexit, json, signal, sys
def report(*_):
    print(json.dumps(list(sys.modules)), flush=True)
atexit.register(report)
signal.signal(signal.SIGUSR1, report)
"""
COMMAND = [sys.executable, "-c", f"{REPORTING}import raftq.cli; raftq.cli.main()"]

OPTIONAL = "raftq.federation raftq.bench raftq.spark raftq.sim raftq.worker pydantic"
SERVER = "raftq.broker.server raftq.embedded structlog prometheus_client h11 pysyncobj"
CLIENT = "raftq.client raftq.base.wire asyncio ssl msgspec"
RICH = "rich pygments markdown_it"


def loaded(modules, *groups):
    return set(modules) & set(" ".join(groups).split())


def modules_of(command):
    done = subprocess.run(command, input=b"", capture_output=True, timeout=60, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def test_importing_the_package_loads_only_its_version():
    modules = modules_of([sys.executable, "-c", f"{REPORTING}import raftq"])
    assert {name for name in modules if name.startswith("raftq.")} == {"raftq.version"}
    assert not loaded(modules, "importlib.metadata")


def test_the_version_loads_no_command():
    assert not loaded(modules_of([*COMMAND, "--version"]), OPTIONAL, SERVER, CLIENT, RICH)


def test_the_help_loads_no_command():
    assert not loaded(modules_of([*COMMAND, "--help"]), OPTIONAL, SERVER, CLIENT)


def test_a_development_cluster_loads_no_gateway():
    assert not loaded(modules_of([*COMMAND, "dev", "--help"]), OPTIONAL, "raftq.gateway")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("node")) as node, node.client() as client:
        node.ready()
        client.create_queue("jobs")
        yield node.url


@pytest.mark.parametrize(
    ("command", "own_modules_max"),
    [
        ("queue list", 280),
        ("queue describe jobs", 280),
        ("queue subscribe jobs billing", 315),
        ("cluster status", 280),
        ("dead list jobs", 325),
    ],
)
def test_a_command_of_a_group_loads_none_of_the_others(url, command, own_modules_max):
    modules = modules_of([*COMMAND, *command.split(), "--url", url])
    assert not loaded(modules, OPTIONAL, SERVER, "raftq.past raftq.log raftq.broker")
    assert len([name for name in modules if name.startswith("raftq")]) <= own_modules_max


def test_a_table_in_a_pipe_needs_no_console(url):
    assert not loaded(modules_of([*COMMAND, "queue", "list", "--url", url]), "rich.console")


def test_a_gateway_loads_none_of_its_own_modules_while_it_serves(url):
    def fetch(path, target=None, **fields):
        headers = {"X-Amz-Target": f"AmazonSQS.{target}", "Content-Type": "application/x-amz-json-1.0"}
        with closing(HTTPConnection(urlsplit(endpoint).netloc, timeout=60)) as connection:
            if target:
                connection.request("POST", path, json.dumps(fields), headers)
            else:
                connection.request("GET", path, headers={"Accept": "application/openmetrics-text"})
            return connection.getresponse().status

    arguments = ["gateway", "--url", url, "--listen", "127.0.0.1:0", "--json"]
    with subprocess.Popen([*COMMAND, *arguments], stdout=subprocess.PIPE) as gateway:
        try:
            endpoint = json.loads(gateway.stdout.readline())["endpoint"]
            gateway.send_signal(signal.SIGUSR1)
            at_start = json.loads(gateway.stdout.readline())
            queue = f"{endpoint}/000000000000/jobs"
            assert fetch("/", "SendMessage", QueueUrl=queue, MessageBody="a") == 200
            assert fetch("/", "ReceiveMessage", QueueUrl=queue) == 200
            for path in "/metrics", "/ui", "/ui/jobs", "/ui/cluster", "/ui/queues/jobs/dead":
                assert fetch(path) == 200, path
        finally:
            gateway.terminate()
        at_exit = json.loads(gateway.stdout.read().splitlines()[-1])
    assert [name for name in at_exit if name.startswith("raftq") and name not in at_start] == []


def test_a_send_loads_only_the_client(url):
    modules = modules_of([*COMMAND, "send", "jobs", "a", "-H", "kind=new", "--delay", "1s", "--url", url])
    assert "raftq.client.client" in modules
    assert not loaded(modules, OPTIONAL, SERVER, RICH)


def test_a_node_loads_no_client_and_none_of_its_own_modules_while_it_serves(tmp_path):
    arguments = ["node", "--name", "n1", "--data", tmp_path, "--json", "--groups", "1"]
    arguments += ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"]
    with subprocess.Popen([*COMMAND, *arguments], stdout=subprocess.PIPE) as node:
        try:
            address = json.loads(node.stdout.readline())["listen"]
            node.send_signal(signal.SIGUSR1)
            at_start = json.loads(node.stdout.readline())
            with raftq.Client(f"raftq://{address}") as client:
                client.create_queue("jobs")
                client.send("jobs", b"a")
                client.status()
        finally:
            node.terminate()
        at_exit = json.loads(node.stdout.read().splitlines()[-1])
    assert not loaded(at_exit, OPTIONAL, RICH, "raftq.client.client prometheus_client h11")
    assert [name for name in at_exit if name.startswith("raftq") and name not in at_start] == []


def test_an_embedded_node_has_its_client_before_it_shares_the_callers_loop():
    modules = modules_of([sys.executable, "-c", f"{REPORTING}from raftq.embedded import Node"])
    assert {"raftq.client.client", "raftq.client.blocking"} <= set(modules)


def test_the_module_of_errors_is_an_attribute_before_it_is_imported():
    code = "import raftq; raftq.errors.Timeout"
    subprocess.run([sys.executable, "-c", code], timeout=60, check=True)


def parameters(command):
    yield from command.params
    for child in getattr(command, "commands", {}).values():
        yield from parameters(child)


def outcome(process_value, context, value):
    try:
        result = process_value(context, value)
    except Exception as error:
        return repr(error)
    return repr(list(result) if isinstance(result, tuple) else result)  # Typer takes either.


def test_shortcuts_convert_as_typer_does():
    root = typer.main.get_command(app)
    context = typer.Context(root)
    texts = ["", "0", "1", "007", "-1", " 2", "1.5", "70000", "9" * 30, "\u0663", "5m", "\udc80"]
    with_shortcut = [each for each in parameters(root) if "process_value" in vars(each)]
    assert len(with_shortcut) > 500
    for parameter in with_shortcut:
        parameter.callback = None
        is_list = parameter.multiple or parameter.nargs == -1
        values = [(), *([text] for text in texts)] if is_list else [*texts, True, False]
        typers = type(parameter).process_value.__get__(parameter)
        for value in (None, parameter.default, *values):
            expected = outcome(typers, context, value)
            assert outcome(parameter.process_value, context, value) == expected, parameter.opts
