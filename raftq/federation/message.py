"""The message classes of a federated client, which add the name of the cluster that delivered the message."""

from collections.abc import Callable
from functools import cache
from typing import Any, ClassVar, TypeVar

from raftq.client.blocking import BlockingMessage
from raftq.client.message import BaseMessage, Message, unpickled
from raftq.errors import InvalidArgument


class FederatedMessage(Message):
    """A `Message` with the name of its `cluster`. Partitions and offsets are that cluster's."""

    cluster: ClassVar[str]


class BlockingFederatedMessage(BlockingMessage):
    """A `BlockingMessage` with the name of its `cluster`."""

    cluster: ClassVar[str]


Federated = FederatedMessage | BlockingFederatedMessage

AnyFederated = TypeVar("AnyFederated", bound=Federated, default=FederatedMessage)


@cache
def on_cluster(kind: type[BaseMessage], name: str) -> type[BaseMessage]:
    """The subclass of `kind` for one cluster. A class attribute costs nothing per message."""

    def reduce(message: BaseMessage) -> tuple[Callable[..., BaseMessage], tuple[Any, ...]]:
        """Pickle what makes the subclass, which no module has by name."""
        _, (_, data) = BaseMessage.__reduce__(message)
        return _unpickled, (kind, name, data)

    return type(kind.__name__, (kind,), {"cluster": name, "__reduce__": reduce})


def _unpickled(kind: type[BaseMessage], cluster: str, data: Any) -> BaseMessage:
    return unpickled(on_cluster(kind, cluster), data)


def cluster_of(item: object) -> str:
    """The cluster of a message. Raises: InvalidArgument."""
    name = getattr(item, "cluster", None)
    if not isinstance(name, str):
        raise InvalidArgument(f"{item!r:.100} does not come from a federated client")
    return name
