"""Replaces this node's replica of group 0, the metadata group, if it has lost state or is damaged beyond repair.

The metadata cannot direct that as it does for a queue group, because the local copy may no longer advance:

    report `ReplicaLost` through a peer -> group 0 allocates a successor, and its leader adds that as a learner
    -> the member list names the successor -> the store gives it the directory -> the leader promotes it

The report commits only with a majority of the other voters. Without one, nothing changes on this disk.

Only the successor of a replica that this process has reported is run. One that is older may have voted before
the disk lost the record of it, so it is reported too.
"""

from raftq.base.ids import METADATA_GROUP, NOBODY, ReplicaId
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import ReplicaLost, encode
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.members import MembershipController
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.broker.server.routing.calls import NodeCalls


class MetadataSuccessor:
    """Takes the steps of one node. The reconciler calls it."""

    def __init__(
        self, context: NodeContext, calls: NodeCalls, store: ReplicaStore, members: MembershipController
    ) -> None:
        self._context = context
        self._calls = calls
        self._store = store
        self._members = members
        self._reported = NOBODY
        """The replica whose loss group 0 has confirmed, until its successor runs."""
        self._is_reporting = False
        self._attempts = 0

    def advance(self) -> bool:
        """Take the next step; returns whether to call again soon. Raises: OSError."""
        host = self._context.host
        running, newest = host.groups.get(METADATA_GROUP), self._newest_replica()
        if running and running.replica == newest and running.raft.may_vote and not running.log.contradictions:
            return False
        if not self._reported or newest == self._reported:
            self._members.query_peers()
            if not self._reported:
                self._report(newest)
            return bool(self._reported or self._is_reporting)
        if running is None:
            self._store.run_metadata_successor(newest)
            self._reported = NOBODY
        elif running.leading:  # Its damage was gone after a restart.
            running.leadership.transfer.begin(reachable=host.links.up())
        else:
            self._store.give_up_metadata()
        return True

    def _newest_replica(self) -> ReplicaId:
        """The highest id that the stored member list has for this data directory."""
        identity = self._context.host.identity
        own, member = identity.metadata_replica(), identity.member(identity.name)
        if member is None or member.incarnation != identity.incarnation:
            return own
        listed = [replica for replica, node in identity.metadata_replicas().items() if node == identity.name]
        return max([own, *listed])

    def _report(self, replica: ReplicaId) -> None:
        """Send the report to each linked node in turn, because this replica may know no leader."""
        host = self._context.host
        peers = host.links.up()
        if self._is_reporting or not peers:
            return

        def responded(reply: object) -> None:
            self._is_reporting = False
            if not isinstance(reply, WireError):
                self._reported = replica

        self._is_reporting = True
        self._attempts += 1
        lost = ReplicaLost(group=METADATA_GROUP, replica=replica, incarnation=host.identity.incarnation)
        self._calls.send(ops.PROPOSE_METADATA(command=encode(lost)), responded, node=peers[self._attempts % len(peers)])
