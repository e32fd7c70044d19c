"""Fleets of real workers and consumers on a healthy cluster, which must keep the scheduling rules.

run.py      one run, and its result
members.py  the workers and consumers, with simulated handlers and handler processes
rules.py    the checks, from what the log delivers and what handlers do
plan.py     the queues, jobs, workers and events of a run
"""
