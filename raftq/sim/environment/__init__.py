"""The simulated environment: in-memory implementations of the interfaces in `raftq.base.env`.

loop.py      the event loop with virtual time; uses handle.py, task.py and collector.py
process.py   processes, which can be paused and killed
threads.py   a worker's threads, which take turns with the loop
hardware.py  a machine: its clock.py, its disk and one process at a time
disk.py      a data directory that loses unsynced data; file.py has the file contents
network.py   hosts and links; stream.py has the TCP connections, and slow_link.py limits bandwidth
throttle.py  a CPU limit for a process
entropy.py   random generators derived from the seed
trace.py     the hash and the event table of a run
"""
