"""The simulator's progress mode: on hardware that is slow but not broken, every call must end in time.

    run.py         one simulated run and its result, for calls or for backups and standbys
    run_phases.py  the order of a run, the limit on elections, and a cluster that can be made slow
    exercises.py   the calls that a run makes and times; add new ones to `EXERCISES`
    conditions.py  the conditions, and the time that a call needs under them

`tools/chaos --progress` runs the same phases on a testbed of real processes.
"""
