"""A node's events, such as a won election. Components subscribe to them in their constructors."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVarTuple

from raftq.base.ids import Micros
from raftq.log.host import Group

_Arguments = TypeVarTuple("_Arguments")


class NodeEvent(Generic[*_Arguments]):
    """Calls its listeners, the newest first.

    A node is built from the lowest layer up, so higher layers hear first. Access control thus knows of a
    change before a handler acts on it, and the router resumes parked requests only when every other component
    is ready for them.
    """

    def __init__(self) -> None:
        self._listeners: list[Callable[[*_Arguments], object]] = []

    def listen(self, listener: Callable[[*_Arguments], object]) -> None:
        self._listeners.insert(0, listener)

    def emit(self, *arguments: *_Arguments) -> None:
        for listener in self._listeners:
            listener(*arguments)


@dataclass(frozen=True, slots=True)
class NodeEvents:
    """One node's events. `host.GroupObserver` describes those of a group, which come from its Ready loop."""

    tick: NodeEvent[Micros] = field(default_factory=NodeEvent)
    """A few times a second once the node belongs to a cluster, with the monotonic time."""
    led: NodeEvent[Group] = field(default_factory=NodeEvent)
    """This node has become the group's leader."""
    follows: NodeEvent[Group] = field(default_factory=NodeEvent)
    """This node's replica has learned that another node leads."""
    deposed: NodeEvent[Group] = field(default_factory=NodeEvent)
    disk_full: NodeEvent[Group] = field(default_factory=NodeEvent)
    applied: NodeEvent[Group] = field(default_factory=NodeEvent)
    metadata_changed: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The `MetadataView` has been refreshed. It precedes the `applied` of the metadata group."""
    link_lost: NodeEvent[str] = field(default_factory=NodeEvent)
    closing: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The node is stopping, and its replicas are still open: end background work."""
    closed: NodeEvent[()] = field(default_factory=NodeEvent[()])
    """The replicas have closed and failed their proposals: drop what still waits."""
