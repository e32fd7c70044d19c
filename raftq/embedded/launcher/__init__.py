"""Runs nodes as child processes.

processes      a local cluster for `raftq dev`, the demo, benchmarks and tests
supervisor     keeps the processes of `raftq node --processes` running
process_data   finds their data directories
clock_wait     holds a start back until the clock can be trusted
local_data     checks the data directories and ports before a start
"""
