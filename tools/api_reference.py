"""The public Python API: what the reference shows, and what the compatibility tests check.

It inspects the imported objects, because `raftq` loads its names lazily and the blocking classes get
their docstrings at import. A member whose docstring starts with "Internal" is left out.
"""

import inspect
import pkgutil
from collections.abc import Iterator
from typing import Any

import raftq
import raftq.embedded
import raftq.errors

SECTIONS = {
    "Clients": [
        "raftq.AsyncClient",
        "raftq.Client",
        "raftq.client.scaling.ClusterAdmin",
        "raftq.QueueClient",
        "raftq.QueueProducer",
        "raftq.QueueConsumer",
    ],
    "Tasks": [
        *(
            f"raftq.jobs.{name}"
            for name in ("Jobs", "Task", "AsyncTask", "Job", "Retry", "Aborted", "Superseded", "current")
        ),
        *(
            f"raftq.jobs.{name}"
            for name in ("Batch", "Context", "Failure", "Flow", "Progress", "Recorded", "RecordedCall")
        ),
    ],
    "Options": [f"raftq.client.options.{kind}Options" for kind in ("Queue", "Message", "Many")],
    "Sending and receiving": [
        "raftq.Producer",
        "raftq.Consumer",
        "raftq.Worker",
        "raftq.Reader",
        "raftq.Transaction",
        "raftq.Message",
    ],
    "Federation": [
        "raftq.AsyncFederatedClient",
        *(f"raftq.{name}" for name in raftq.__all__ if name.startswith("Federated")),
    ],
    "Embedding": [f"raftq.embedded.{name}" for name in reversed(raftq.embedded.__all__)],
    "History": [
        "raftq.past.states.queue_at",
        "raftq.past.lives.history",
        "raftq.past.cluster.Cluster",
        "raftq.past.files.Files",
        "raftq.past.states.PartitionThen",
    ],
    "Spark": [
        "raftq.spark.session.session",
        "raftq.spark.source.register",
        "raftq.spark.source.read_table",
        "raftq.spark.analysis.attempts.attempts",
        "raftq.spark.run.audit",
        "raftq.spark.analysis.analyze.analyze",
        "raftq.spark.pipeline.export.export",
        "raftq.spark.pipeline.replay.replay",
    ],
}

WITHOUT_MEMBERS = {
    *("Client", "FederatedClient", "FederatedMessage", "BlockingNode", "BlockingCluster", "AsyncTask"),
    *("QueueClient", "QueueProducer", "QueueConsumer"),
    *(name for name in raftq.__all__ if name.startswith("Blocking")),
}
"""Classes whose members are listed under another class, such as their asynchronous form."""

RETURNED_ONLY = {
    "Batch",
    "ClusterAdmin",
    "Consumer",
    "FederatedConsumer",
    "FederatedProducer",
    "FederatedReceipts",
    "Flow",
    "Job",
    "PendingReceipt",
    "Producer",
    "Reader",
    "Receipts",
    "Recorded",
    "Task",
    "Transaction",
}
"""Classes whose constructors are internal."""

SETTLER_METHODS = {"settle_ack", "settle_nack", "settle_extend", "settled"}
"""The internal protocol through which messages reach their client."""


def sections() -> dict[str, list[str]]:
    """Dotted names by heading. They include all of `raftq.__all__` but the specific errors."""
    listed = {path for paths in SECTIONS.values() for path in paths}
    errors = {error.__name__ for error in raftq.errors.TABLE.values()} - {"RaftqError"}
    paths = [f"raftq.{name}" for name in raftq.__all__ if name not in {*errors, "__version__"}]
    return SECTIONS | {"Other types and functions": [path for path in paths if path not in listed]}


def members(owner: Any) -> Iterator[tuple[str, Any]]:
    """The public methods and properties of a class, by name."""
    for name, member in inspect.getmembers(owner):
        function = member.fget if isinstance(member, property) else member
        if name.startswith("_") or not inspect.isfunction(function):
            continue
        if function is member and name in SETTLER_METHODS:
            continue
        is_internal = (inspect.getdoc(member) or "").startswith("Internal")
        if function.__module__.startswith("raftq") and not is_internal:
            yield name, member


def entries(path: str) -> Iterator[tuple[str, Any]]:
    """The object at `path`, followed by its members."""
    subject = pkgutil.resolve_name(path)
    yield path, subject
    if inspect.isclass(subject) and subject.__name__ not in WITHOUT_MEMBERS:
        for name, member in members(subject):
            yield f"{subject.__name__}.{name}", member


def called_function(subject: Any) -> Any:
    """The function or hand-written constructor that users call, or None."""
    if not inspect.isclass(subject):
        return subject if inspect.isfunction(subject) else None
    if subject.__name__ in RETURNED_ONLY | WITHOUT_MEMBERS or hasattr(subject, "__match_args__"):
        return None
    return subject.__init__ if inspect.isfunction(subject.__init__) else None
