"""Simulated operators: scaling, mistakes and recovery runbooks.

scaling.py      joins, drains and removes nodes during an ordinary run
kept_faults.py  damages kept files during a run, and crashes nodes while they change
mistake_run.py  a run of mistakes.py on a site.py, under the load of site_load.py
recovering.py   follows the recovery runbooks after permanent disk loss
"""
