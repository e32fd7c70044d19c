"""Runs flows: workflows of task calls in steps, where a step starts once all jobs of the last have succeeded.

A flow is one message, its plan, in the application's queue of flows. A worker that receives the plan enqueues
the calls (the flow's members) step by step, and records its progress in a keyed log, the journal.
`raftq.jobs.calls.flows` has the stored forms.

flow      the public `Flow`, which collects calls
planning  turns a call into part of a plan and back, and refuses what cannot work
queues    creates the queue of flows and the journal, and stores a plan
consumer  receives a worker's flows, without using its job slots
leases    keeps received flows in flight
runner    runs one flow as far as it can go
requeues  delays the flows that a worker leaves to others
sending   enqueues one step, exactly once
exposure  finds the results that a plain log must get encrypted
records   reads the results of a wide step in one pass
endings   decides whether a member has succeeded
successes checks the members, and copies successes to the journal, also those of dead flows
cleanup   removes the journals of ended flows
previous  the jobs of `current().previous`
recorded  runs flows in the testing mode
"""
