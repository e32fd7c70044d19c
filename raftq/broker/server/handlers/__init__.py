"""The data path: one handler for each kind of client request. The router calls them on the node's event loop.

producing   `publish`, `coalesce`, `transaction`, `transaction_use`
overload    `pacing`, `neighbours`, `overload`
consuming   `receive`, `dispatch`, `waiting`, `forwarded`, `delivered_batches`, `matching_messages`,
            `own_messages`, `leases`
settling    `settle`, `lazy_acks`, `awaited`, `disconnect`
reading     `read`, `removed`, `withheld`: a partition's log, without consuming it
moves       `relay`: requests for partitions that are moving, or have moved, to another group
"""
