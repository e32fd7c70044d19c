"""The data path: one handler for each kind of client request. The router calls them on the node's event loop.

producing   `publish`, `transaction`
overload    `publish_pacing`, `write_admission`
consuming   `receive`, `receive_dispatch`, `forwarded_polls`, `delivered_batches`, `delivery_leases`
settling    `settle`, `awaited_messages`, `disconnect`
reading     `read`: a partition's log, without consuming it
moves       `move_relay`: how the handlers reach partitions that are moving, or have moved, to another group
"""
