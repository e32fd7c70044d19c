"""The simulator's fleet mode: real workers and consumers on a healthy cluster must schedule jobs correctly.

fleet_run.py         one run: the workers and consumers, with simulated handlers
scheduling_rules.py  the checks, from what the log delivers and what handlers do
fleet_plan.py        the queues, jobs, workers and events of a run
"""
