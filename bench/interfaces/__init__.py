"""Times each feature through each interface, beside a plain send: `python -m bench.interfaces.run --help`.

features.py   what is timed: a queue's state, and the calls of each interface
tasks.py      the task whose jobs are timed
run.py        starts the servers, takes the CPU times and prints the rows
"""
