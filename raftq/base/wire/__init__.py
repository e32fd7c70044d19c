"""The wire protocol's encoders and decoders, without I/O: bytes to frames to plain values.

Both ports use the frame format of `frames.py`. Every request, even a cancelled one, gets exactly one
reply on its stream, in any order. docs/PROTOCOL.md is the full specification.

Client port: request -> reply
-----------------------------
     1 HELLO    ->  2 WELCOME, 6 CHALLENGE   the handshake and login (`handshake.py`)
     4 CONTROL  ->  5 CONTROLLED             administration and other CBOR calls (`operations/`)
    16 PUBLISH  -> 17 PUBLISHED              append one batch (`requests.py`)
    18 RECEIVE  -> 19 DELIVERED, 24 READY    take messages, or only wait for some (`requests.py`)
    20 SETTLE   -> 21 SETTLED                ack, nack, extend or start (`requests.py`)
    22 READ     -> 23 BATCHES                replay without consuming (`read_requests.py`)
    26 COMMIT   -> 27 COMMITTED              a transaction in one group (`requests.py`)
     3 ERROR     may respond to any request; on stream 0 it precedes a close (`errors.py`)
     8 GOODBYE   the client is closing on purpose; its deliveries are requeued at once
     9 PING, 10 PONG   either direction, on stream 0
    25 CANCEL    asks for an immediate reply to the waiting request on its stream

Peer port
---------
    64 PEER_HELLO, 65 PEER_WELCOME        the handshake (`handshake.py`)
    66 RAFT                               one Raft message of one group (`raft_messages.py`)
    67 HEARTBEATS, 68 HEARTBEAT_REPLIES   one row for each of many groups (`raft_messages.py`)
    69 FORWARD, 70 FORWARDED              a client's request and its reply (`forward_frames.py`)
    71 BOOTSTRAP                          node-to-node state such as bootstrap, in CBOR
    72 GROUP                              reserved; never sent
    73 REPAIR                             entries or a snapshot to repair (`repair_messages.py`)
    74 PRESENCE                           nodes' reports of load and consumers (`presence_messages.py`)
    75 QUIET                              one heartbeat for many idle groups (`raft_messages.py`)
    76 TUNNEL                             a connection through a third node (`tunnel_frames.py`)
     9 PING                               a keepalive that both ends send; it gets no response

`raft_messages.py` and `repair_messages.py` are in `raftq.log.host.transport`, because they need Raft's types.
`frames.py` splits the byte stream and checks the order of client frames, `cbor.py` is
the bounded CBOR codec, and `lease_handles.py` signs lease handles.

Rules
-----
1. Lengths are checked before anything is allocated. Until the handshake ends, a frame has at most
   4 KiB. Nothing is unpickled. CBOR is bounded in depth, size and item count; tags, indefinite
   lengths and duplicate keys are refused.
2. A frame's body is a slice of the receive buffer, and pins it. Copy a small body before keeping it
   beyond the current event loop iteration.
3. A protocol error closes the connection, after one ERROR frame if the peer can read it.
4. The data path identifies queues by the ids in the metadata, never by name.
"""
