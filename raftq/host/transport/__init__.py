"""Connections between nodes. One connection per pair carries all groups, requests and bootstrap.

links        listens and dials; the entry point
connection   one connection: handshake, frame dispatch, keepalive
liveness     whether a connection's peer is slow or dead
peers        the table of links, and which nodes may connect
link         the outgoing frames and forwarded requests for one peer
probe        a handshake that does not become a link
padding      large packets, which show a path that passes only small ones
direct_path  what is known about the direct path to one peer
tunnels      connections through a third node, while the direct link is cut
"""
