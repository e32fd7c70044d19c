"""The data path: one handler for each kind of client request.

Producing: `publish`, `coalesce`, `pacing`, `neighbours`, `overload`, `transaction`. Consuming: `receive`, `dispatch`,
`waiting`, `delivered_batches`, `settle`, `leases`, `disconnect`. Reading without consuming: `read`, `removed`, `withheld`.
"""
