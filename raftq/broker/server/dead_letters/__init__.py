"""The server's work on dead letters.

`read` reads them from the log, and `forwarder` (with `rights` and `sqs`) moves them to a queue's dead-letter
queue. `unreported` finds those, here or there, that workers have yet to report.
"""
