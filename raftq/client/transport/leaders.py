"""Caches which node leads each Raft group, so that the client's `Router` can send requests straight to it."""

from collections.abc import Callable

from raftq.base.ids import GroupId


class LeaderCache:
    """The leader of each group, as far as the client knows; "" means unknown.

    Reports from an earlier term are ignored. A node without a replica of the group reports a guess,
    with term 0, which never replaces a known leader. `on_replaced` gets a group's former leader.
    """

    def __init__(self, on_replaced: Callable[[str], None] = lambda _: None) -> None:
        self._on_replaced = on_replaced
        self._last: dict[GroupId, str] = {}
        self._nodes: dict[GroupId, str] = {}
        self._terms: dict[GroupId, int] = {}

    def __contains__(self, group: GroupId) -> bool:
        return group in self._nodes

    def of(self, group: GroupId) -> str:
        return self._nodes.get(group, "")

    def reported(self, group: GroupId, leader: str | None, term: int) -> None:
        """Apply a leader reported in a node's metadata."""
        if not term:
            if leader is not None:
                self._nodes.setdefault(group, leader)
        elif term >= self._terms.get(group, 0):
            self._terms[group] = term
            if leader is None:
                self.forget(group)
            else:
                self.redirected(group, leader)

    def redirected(self, group: GroupId, leader: str) -> None:
        """Apply the leader named in a redirect."""
        if (last := self._last.get(group, leader)) != leader:
            self._on_replaced(last)
        self._nodes[group] = self._last[group] = leader

    def forget(self, group: GroupId) -> str:
        """Drop the group's leader, which stepped down or is unreachable, and return its name."""
        return self._nodes.pop(group, "")

    def lost(self, node: str) -> None:
        """Drop all leaderships of a node whose connection broke."""
        for group in [group for group, leader in self._nodes.items() if leader == node]:
            del self._nodes[group]
            self._terms.pop(group, None)
