"""Two clusters with a gateway, and helpers that also work under the last release."""

import http.client
import json
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import kombu
from typer.testing import CliRunner

import raftq
import raftq.contrib.kombu
from raftq.cli.main import app
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

try:
    from raftq.client.thread_bridge import Bridge
except ImportError:  # The last release runs this file too.
    from raftq.client.blocking.bridge import Bridge

PASSWORD = "released-password"
DAY = 86_400


def numbered(numbers):
    return [b"%d" % number for number in numbers]


def take(client, queue, count, **options):
    messages = []
    while len(messages) < count:
        more = client.receive(queue, max_messages=count - len(messages), wait=30, **options)
        assert more, f"{queue} has {len(messages)} of {count} messages"
        messages += more
    return messages


def settle(client, queue, count):
    """Acknowledges the next `count` messages, and returns their bodies."""
    messages = take(client, queue, count)
    client.ack(messages)
    return [message.body for message in messages]


def drain(client, queue, count):
    """The bodies of a queue that holds exactly `count` ready messages."""
    bodies = settle(client, queue, count)
    assert not client.receive(queue), queue
    return bodies


def refuses(error, action):
    try:
        action()
    except error:
        return True
    return False


def command(url, *arguments, statuses=(0,), **options):
    """The objects that a command prints with --json."""
    line = [*map(str, arguments), "--json"]
    environment = {"RAFTQ_URL": url, "RAFTQ_TIMEOUT": "60"}
    result = CliRunner().invoke(app, line, env=environment, catch_exceptions=False, **options)
    assert result.exit_code in statuses, (line, result.output)
    return [json.loads(text) for text in (result.stdout or result.stderr).splitlines()]


def fetch(endpoint, path, body=None, headers=None):
    """The body of a successful HTTP response."""
    connection = http.client.HTTPConnection(urlsplit(endpoint).netloc, timeout=60)
    try:
        connection.request("POST" if body else "GET", path, body, headers or {})
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    assert response.status == 200, text
    return text


@contextmanager
def gateway(url):
    """Yields the endpoint of a gateway on a background thread."""
    thread, server = Bridge(), serving(Settings(url=url, port=0, client_options={"timeout": 60}))
    try:
        endpoint = thread.run(server.__aenter__())
        try:
            yield endpoint
        finally:
            thread.run(server.__aexit__(None, None, None))
    finally:
        thread.stop()


def sqs(endpoint, operation, **fields):
    headers = {"X-Amz-Target": f"AmazonSQS.{operation}", "Content-Type": "application/x-amz-json-1.0"}
    return json.loads(fetch(endpoint, "/", json.dumps(fields), headers))


class Site(ExitStack):
    """Clients of two clusters: `east` is open, and `west` has the user admin. Backups go into `root`."""

    def __init__(self, east_url, west_url, root):
        super().__init__()
        self.root = root
        self.east_url, self.west_url = east_url, west_url
        self.west_admin_url = west_url.replace("://", f"://admin:{PASSWORD}@")
        self.east = self.enter_context(raftq.Client(east_url, timeout=60))
        self.west = self.enter_context(raftq.Client(self.west_admin_url, timeout=60))
        self.gateway = self.enter_context(gateway(east_url))

    def federation(self):
        """A client of the federation at `east`, told where both clusters listen now."""
        options = {"timeout": 60, "cluster_options": {"west": {"user": "admin", "password": PASSWORD}}}
        with raftq.FederatedClient(self.east_url, **options) as client:
            client.add_cluster("east", self.east_url)
            client.add_cluster("west", self.west_url)
        return self.enter_context(raftq.FederatedClient(self.east_url, **options))

    def mirror(self, queue, *options, **expected):
        arguments = ["mirror", queue, "--to", self.west_admin_url, *options]
        return command(self.east_url, *arguments, **expected)[-1]

    def celery(self, name):
        return kombu.Connection(self.east_url, transport_options={"queue_name_prefix": f"{name}."})
