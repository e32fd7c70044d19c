"""Pickles the receipts that the importable raftq returns to programs."""

import dataclasses
import pickle
import tempfile

import raftq
from raftq.embedded import Node


def contents(value):
    """The class names and public fields of a value, recursively, as dictionaries."""
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    else:
        names = getattr(value, "_fields", None) or getattr(value, "__struct_fields__", None)
    if names:
        fields = {name: contents(getattr(value, name)) for name in names}
        return {"class": type(value).__name__, **fields}
    if isinstance(value, dict):
        return {key: contents(each) for key, each in value.items()}
    if hasattr(value, "__len__") and not isinstance(value, str | bytes):
        return dict(enumerate(map(contents, value)))
    return value


def _receipts(node):
    with node.client() as client, raftq.FederatedClient(node.url) as federation:
        client.create_queue("jobs")
        yield client.send("jobs", b"first", key=b"k", headers={"n": 1})
        yield client.send_many("jobs", [b"a", b"b"])
        [message] = client.receive("jobs", wait=30)
        yield message.receipt
        federation.add_cluster("east", node.url)
        federation.create_queue("split")
        yield federation.send("split", b"x")
        yield federation.send_many("split", [b"x", b"y"])


def write(path):
    """The file holds a list of (pickle, contents), where contents are plain values."""
    with tempfile.TemporaryDirectory() as directory, Node(data=directory) as node:
        pairs = [(pickle.dumps(each), contents(each)) for each in _receipts(node)]
    path.write_bytes(pickle.dumps(pairs))
