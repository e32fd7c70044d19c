"""The progress mode: hardware that is slow but not broken, on which every call must end in time.

    run.py         one run: its phases, and the limit on elections
    exercises.py   the calls that a run makes; add new ones to `EXERCISES`
    calls.py       times each call against its bound, and checks each delivery
    slowness.py    applies conditions to a simulated cluster
    conditions.py  the conditions, and the time that a call needs under them

`conditions.py`, `calls.py` and `exercises.py` also run on real time, in `tools/chaos`.
"""
