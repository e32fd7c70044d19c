"""The simulated environment: in-memory implementations of the interfaces in `raftq.base.env`.

virtual_loop.py  the event loop with virtual time
sim_process.py   processes, which can be paused and killed, and their tasks
sim_threads.py   a worker's threads, which take turns with the loop
hardware.py      a machine: its clock, its disk, its CPU limit, and one process at a time
sim_disk.py      a data directory that loses unsynced data
sim_network.py   hosts and links
tcp_stream.py    the TCP connections over them
entropy.py       random generators derived from the seed
trace.py         the hash and the event table of a run
"""
