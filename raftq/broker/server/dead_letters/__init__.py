"""The server's work on dead letters.

`read` reads them from the log, and `forwarder` (with `rights` and `sqs`) moves them to a queue's dead-letter
queue. A dead letter that is sent back from there reaches every subscription, but is meant for one only:
`passing` and `foreign_runs` acknowledge it in the others.
"""
