"""The appends mode: conditional appends, key reads and trims, checked for linearizability.

run.py       one run: its cluster, faults and phases
writers.py   the clients, which compete for a few keys
history.py   the committed logs, against which every result is checked
"""
