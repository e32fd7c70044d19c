"""Takes a request to the node that serves it, and the response back.

router            dispatches or forwards a `request`, using `leaders` and their `announcements`
awaiting_leader   parks requests during an election, and `awaiting_move` during a partition's move
answering         turns the result of a proposal into a response, on the data path
dispatcher        runs the handler of a CONTROL operation on the right node (`executors`)
server_call       what such a handler can do, with `metadata_changes`; `eager` runs it
confirmation      shows that this node's metadata is current; `freshness` bounds a read's wait for that
locks             locks by key, for handlers that must not overlap
read_budget       paces the handlers that read a log in bulk
response_sizes    estimates the memory that a request must reserve
calls             the node's own requests, which `fan_out` splits by group or partition
subrequest        a request that is made on behalf of a user
"""
