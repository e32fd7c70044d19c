"""Runs the generators of a load on Spark executors, for a load beyond one machine."""
