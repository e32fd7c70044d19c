"""The stored data of flows, for workers and for the tools that lack the application's code.

A flow is a series of steps, and a step is a set of task calls, its *members*. The *plan* lists them all in
one message, so the flow is a job too. The *journal* is a log that records how far the flow has come.
`raftq.jobs.flows` runs flows.

    flow_plan     encodes the plan as the body of a job
    flow_journal  reads and appends a journal's records, and replays them into a state
    members       finds the jobs of members, and requests their statuses
    abort         stops a flow and its members
    overview      describes a flow's steps, progress and failed members
    retry         prepares the retry of a dead flow
    advice        says what a flow needs after the retry of a member
"""
