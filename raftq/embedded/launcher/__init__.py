"""Runs nodes as child processes.

processes    a local cluster for `raftq dev`, the demo, benchmarks and tests
supervisor   keeps the processes of `raftq node --processes` running
local_data   finds their data directories, and checks those and the ports before a start
clock_wait   holds a start back until the clock can be trusted
"""
