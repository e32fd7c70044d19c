"""Flows in an application and its workers. `raftq.calls.flows` has their terms and their stored forms.

flow      the public `Flow`, which collects calls
planning  turns a call into part of a plan and back, and refuses what cannot work
queues    the queue of flows and the journal
holder    receives a worker's flows, beside its slots
leases    keeps them in flight
turn      takes one flow as far as it goes
sending   sends one step, once
records   reads the results of a wide step in one pass
endings   decides whether a member has succeeded
cleanup   removes the journals of ended flows
previous  the jobs of `current().previous`
recorded  runs flows in the testing mode
"""
