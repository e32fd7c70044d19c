"""A broker with a planted bug in its queue state machine, for testing the audit.

`bugs` is the table, and `scenarios` has the client calls that show each bug. `planting` changes a copy of the
package, and `running` runs a scenario on a simulated node and saves its files.

To add a bug, write a scenario that returns what a consumer sees, and add a row to `bugs.BUGS`.
"""
