"""Adaptive timeouts: measures the disk, the links and this process, so that slow is not taken for dead.

samples    recent durations of one kind, and which of them are likely to recur
monitor    the node's measurements, and the limits that follow from them
slowness   names what is slow, for operators and clients
"""
