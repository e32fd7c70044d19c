"""Connections between nodes. One connection per pair carries all groups, requests and bootstrap.

links             listens and dials; the entry point
peer_connection   one connection: handshake, frame dispatch, keepalive, and whether its peer is slow or dead
peers             the table of links, and which nodes may connect
link              the outgoing frames and forwarded requests for one peer
path_probes       handshakes that do not become a link, and large packets that expose a wrong MTU
tunnels           connections through a third node, while the direct link is cut

`raft_messages` and `repair_messages` encode what the peers send.
"""
