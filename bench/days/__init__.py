"""Seeded days of an application, on which the findings of `raftq analyze` are scored.

plans   draws a day: its jobs, its workers and perhaps an incident
fleet   plays the plan of one queue, and notes the events that a replay of its log would give
score   analyzes days, and compares the findings with the incidents
real_run    compares the model with real workers
"""
