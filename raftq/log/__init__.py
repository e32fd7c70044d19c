"""The replicated log: Raft groups that store commands durably and apply them in order. It knows nothing of queues.

machine      the interface of a state machine, which is all that the broker's machines need of this package
raft         the consensus core, without I/O
storage      one group's log on disk
host         runs a node's groups: it joins `raft`, `storage`, the state machines and the peer links
log_replay   applies stored entries to a private state machine, for audits and history
"""
