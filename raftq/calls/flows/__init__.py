"""Flows as stored data, for workers and for the tools that have no application's code.

A *flow* is a series of *steps*, and a step is a set of calls, its *members*. The *plan* lists them
all in one message, so the flow is a job too. The *journal* says how far it has come.

plan      the plan, as the body of a job
state     the records of a journal, and what they add up to
journal   reads and appends those records
members   finds the jobs of members, and asks for their statuses
overview  a flow's steps, progress and failed members
abort     stops a flow and its members
retry     prepares the retry of a dead flow
"""
