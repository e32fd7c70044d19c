"""A cluster and gateways for tests, and boto3 clients that can reach nothing else."""

import asyncio
import copy
import json
import os
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, closing, contextmanager
from functools import cache, partial
from http.client import HTTPConnection
from types import SimpleNamespace
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError
from support import waiting

from raftq.embedded import Cluster
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

_ITEMS = {
    "AWSAccountIdList": "AWSAccountId",
    "ActionNameList": "ActionName",
    "AttributeNameList": "AttributeName",
    "MessageAttributeNameList": "MessageAttributeName",
    "MessageSystemAttributeList": "MessageSystemAttributeName",
    "QueueUrlList": "QueueUrl",
    "TagKeyList": "TagKey",
}

until = partial(waiting.until, seconds=30)


def _query_model(model):
    """The service model as it was before the JSON protocol: flattened lists and maps."""
    model = copy.deepcopy(model)
    model["metadata"] |= {"protocol": "query", "protocols": ["query"]}
    for name, operation in model["operations"].items():
        operation.get("output", {})["resultWrapper"] = f"{name}Result"
    shapes = model["shapes"]
    for name, shape in shapes.items():
        if shape["type"] == "list":
            shape["flattened"] = True
            shape["member"]["locationName"] = _ITEMS.get(name, shape["member"]["shape"])
        elif shape["type"] == "map":
            shape["flattened"] = True
            shape["key"]["locationName"] = "Key" if name == "TagMap" else "Name"
            shape["value"]["locationName"] = "Value"
        for field, member in shape.get("members", {}).items():
            if shapes[member["shape"]]["type"] == "map":
                member["locationName"] = field[0].upper() + field[1:-1]
    return model


@cache
def _session(*, query=False):
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    os.environ["AWS_CONFIG_FILE"] = os.environ["AWS_SHARED_CREDENTIALS_FILE"] = os.devnull
    os.environ.pop("AWS_PROFILE", None)
    session = boto3.Session("dummy", "dummy", region_name="us-east-1")
    if query:
        loader = session._session.get_component("data_loader")
        load, model = loader.load_service_model, loader.load_service_model("sqs", "service-2")
        model = _query_model(model)
        loader.load_service_model = lambda name, type_name, *rest, **options: (
            model if type_name == "service-2" else load(name, type_name, *rest, **options)
        )
    return session


def http(method, url, body=None, headers=None):
    """One unsigned request."""
    parts = urlsplit(url)
    assert parts.hostname == "127.0.0.1"
    with closing(HTTPConnection(parts.netloc, timeout=60)) as connection:
        connection.request(method, url.partition(parts.netloc)[2] or "/", body, headers or {})
        reply = connection.getresponse()
        return SimpleNamespace(status=reply.status, headers=reply.headers, text=reply.read().decode())


def connect(endpoint, key="dummy", secret="dummy", *, query=False, **options):
    assert urlsplit(endpoint).hostname == "127.0.0.1"
    return _session(query=query).client(
        "sqs",
        endpoint_url=endpoint,
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=Config(retries={"total_max_attempts": 1}, proxies={}, parameter_validation=False),
        **options,
    )


class Site:
    """Servers on a background event loop."""

    def __init__(self, data, nodes=1, **options):
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._stack = AsyncExitStack()
        self.cluster = self._enter(Cluster(nodes, data=data, groups=2, **options))
        self.url = self.cluster.url

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def _enter(self, context):
        return self.run(self._stack.enter_async_context(context))

    def gateway(self, **settings):
        return self._enter(serving(Settings(url=self.url, port=0, **settings)))

    def sqs(self, endpoint, *credentials, **options):
        client = connect(endpoint, *credentials, **options)
        self._stack.callback(client.close)
        return client

    def close(self):
        self.run(self._stack.aclose())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


@contextmanager
def command(*arguments):
    """Run a raftq server command. Yields the process and its first line of JSON."""
    line = [sys.executable, "-m", "raftq", *map(str, arguments), "--json"]
    with subprocess.Popen(line, stdout=subprocess.PIPE) as process:
        try:
            yield process, json.loads(process.stdout.readline())
        finally:
            process.terminate()


@contextmanager
def refused(code):
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"].rpartition(".")[2] == code, caught.value


def create(sqs, name, **attributes):
    if name.endswith(".fifo"):
        attributes["FifoQueue"] = "true"
    values = {k: json.dumps(v) if isinstance(v, dict) else str(v) for k, v in attributes.items()}
    return sqs.create_queue(QueueName=name, Attributes=values)["QueueUrl"]


def attributes_of(sqs, url):
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]


def send(sqs, url, *texts, **fields):
    entries = [{"Id": str(n), "MessageBody": text, **fields} for n, text in enumerate(texts)]
    return sqs.send_message_batch(QueueUrl=url, Entries=entries)


def receive(sqs, url, count=10, **fields):
    fields = {"MessageSystemAttributeNames": ["All"], "MessageAttributeNames": ["All"], **fields}
    return sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=count, **fields).get("Messages", [])


def delete(sqs, url, messages):
    entries = [{"Id": str(n), "ReceiptHandle": m["ReceiptHandle"]} for n, m in enumerate(messages)]
    return sqs.delete_message_batch(QueueUrl=url, Entries=entries)


def bodies(messages):
    return [message["Body"] for message in messages]


def failures(response):
    return {each["Id"]: each["Code"] for each in response["Failed"]}
