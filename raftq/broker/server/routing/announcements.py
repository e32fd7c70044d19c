"""Tells the nodes that have no vote in a queue group who leads it, so that they can forward requests there.

Such a node hears of no election through Raft. It keeps the announcements in its `LeaderDirectory`.
"""

from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.router import voter_nodes
from raftq.broker.server.routing.server_call import ServerCall
from raftq.log.raft import Role


class LeaderAnnouncements:
    """Sends this node's announcements, and serves those of its peers (the operation `leaders`)."""

    def __init__(self, context: NodeContext, cluster: NodeCalls) -> None:
        self._host = context.host
        self._cluster = cluster
        self._sent: dict[str, list[ops.LedGroup]] = {}
        context.events.tick.listen(self._announce)
        context.events.led.listen(self._announce)
        context.events.link_lost.listen(lambda node: self._sent.pop(node, None))

    def _announce(self, _event: object) -> None:
        """Send each peer the queue groups led here in which it has no vote, if they have changed."""
        host = self._host
        rows = [
            (group.group, group.raft.term, voter_nodes(group))
            for group in host.groups.values()
            if group.leading and group.group and group.raft.role is Role.LEADER
        ]
        for node in host.links.up():
            relevant = [row for row in rows if node not in row[2]]
            if relevant != self._sent.get(node, []):
                self._sent[node] = relevant
                self._cluster.send(ops.LEADERS(node=host.identity.name, groups=relevant), node=node)

    @serves(ops.LEADERS)
    async def _leaders(self, call: ServerCall, fields: ops.Announcement) -> ops.Empty:
        call.router.leaders.replace(fields["node"], fields["groups"])
        return {}
