"""Connections between nodes. One connection per pair carries all groups, requests and bootstrap.

links        listens and dials; the entry point
connection   one connection: handshake, frame dispatch, keepalive
liveness     whether a connection's peer is slow or dead
peers        the table of links, and which nodes may connect
link         the outgoing frames and forwarded requests for one peer
frame_queue  large frames, which wait so that small ones can overtake them
probe        a handshake that does not become a link
padding      large packets, which expose a path with a wrong MTU
direct_path  what is known about the direct path to one peer
tunnels      connections through a third node, while the direct link is cut

`raft_messages` and `repair_messages` encode what the peers send.
"""
