"""Runs a node's Raft groups: the Ready loop, peer links, snapshots, repair and bootstrap.

A `Host` owns a node's replicas and its links to other nodes. Each replica is a `Group`: a Raft core
(`raftq.log.raft`), its log (`raftq.log.storage`) and a state machine that the caller supplies
(`raftq.log.machine`). The host knows nothing of queues or metadata.

In one iteration of a group's Ready loop, the state machine validates the pending proposals, which
become one entry. The core's messages are sent, its write goes to the log, committed entries are
applied, and their proposers get the replies. A proposal, message, completed sync or deadline schedules
one iteration with `call_soon`, so it sees everything that arrived in the same event loop pass. There
is no task, future or coroutine per message, and nothing blocks on a sync.

Layout, highest first
---------------------
    host                             the node's replicas, links and timer
    bootstrap, feature_level         cluster formation; agreement on the feature level
    quiet                            quiesces idle groups: one heartbeat per link serves them all
    changes, moves                   membership changes that replace or move replicas
    copies/                          keeps copies of a data directory from acting as the member
    erasure/                         removes unneeded messages from a replica's files by a deadline
    group                            one replica; owns the next two rows, the proposals and `lag`
    applier, outgoing, maintenance   feed its state machine; send after syncs; schedule other work
    repair/, snapshots/, leader/     see the replica through `view.ReplicaView`
    proposals/, transport/           pending writes and reads; links to other nodes
    delays/                          measures what is slow, and stretches timeouts to fit
    lag, catch_up, alarms            follower readiness; the catch-up budget; operator warnings
    background                       the event loop time that background jobs share
    identity, roster                 the node's identity file and the member list in it
    steady_clock, tuning             a wall clock that delays jumps; settings

Rules
-----
1. A message in `Ready.send_after` is sent only when the log has reported that write's seq as synced.
2. The next entry waits for the outstanding sync, and until as many proposals are pending as are in
   flight, unless `HOLD_BYTES` are pending or `HOLD_US` have passed (`proposals/pending.py`).
   Pending bytes are bounded; further proposals fail with Busy.
3. A proposal completes exactly once: with the state machine's reply, or with an error whose `outcome`
   is ``not_applied`` only if it certainly was not applied. Weaker acknowledgement levels complete
   earlier (`proposals/acks.py`). A response that was computed ahead is sent at the commit, just before
   its entry is applied (`proposals/predicted.py`). The commands of one proposal go into one entry, or none.
4. A link is accepted only from a known member with its known data directory, not from a copy of that.
5. A failed disk stops the node. A diverged or contradictory replica is quarantined: it stops taking
   part, reports why in its status, and deletes nothing. A replica with corrupted entries keeps
   running, does not lead, and fetches them from its peers (`repair/`).
6. An empty data directory never votes (`bootstrap.py`). It may replace a lost one under new replica
   ids, and votes once the group has promoted it (`changes.py`).
"""

from raftq.log.host.group import Group as Group
from raftq.log.host.group import GroupObserver as GroupObserver
from raftq.log.host.host import Host as Host
from raftq.log.host.identity import Identity as Identity
from raftq.log.host.identity import Member as Member
from raftq.log.host.proposals.acks import APPLIED as APPLIED
from raftq.log.host.proposals.acks import SYNCED as SYNCED
from raftq.log.host.proposals.acks import TAKEN as TAKEN
from raftq.log.host.proposals.acks import Done as Done
from raftq.log.host.proposals.acks import LogPosition as LogPosition
from raftq.log.host.proposals.coalesced import too_late as too_late
from raftq.log.host.proposals.pending import Redirect as Redirect
from raftq.log.host.proposals.window import CommitWindow as CommitWindow
