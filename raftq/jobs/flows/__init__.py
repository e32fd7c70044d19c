"""Runs flows: workflows of task calls in steps, where a step starts once all jobs of the last have succeeded.

A flow is one message, its plan, in the application's queue of flows. A worker that receives the plan enqueues
the calls (the flow's members) step by step, and records its progress in a keyed log, the journal.
`raftq.jobs.calls.flows` has the stored forms.

    flow             the public `Flow`, which collects calls and stores them as a plan
    flow_consumer    receives a worker's flows, without using its job slots, and removes ended ones
    flow_deliveries  keeps received flows in flight, or leaves them to other workers
    runner           runs one flow as far as it can go
    step_sending     enqueues one step, exactly once
    successes        checks the members, and copies successes to the journal, also those of dead flows
    member_outcomes  how a member has ended, also for `current().previous`
"""
