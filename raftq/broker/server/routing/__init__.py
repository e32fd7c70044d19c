"""Takes a request to the node that serves it, and the response back.

router                  dispatches or forwards a `request`, and parks it during an election or a partition's move
announcements           tells the nodes without a vote in a group who leads it
dispatcher              runs the handler of a CONTROL operation on the right node
server_call             what such a handler can do; `eager_tasks` runs it
metadata_confirmation   shows that this node's metadata is current
response_sizes          estimates the memory that a request must reserve
node_calls              the node's own requests
"""
