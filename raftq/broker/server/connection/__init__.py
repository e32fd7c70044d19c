"""The parts of a client connection. `listener.ClientConnection` joins them, and none knows another.

profile.py    what the client said about itself in its HELLO
deadline.py   the time limit on the handshake and on an unfinished frame
waiting.py    requests that have arrived, but may not start yet
sessions.py   the sessions whose messages are requeued when the connection ends
writer.py     buffers responses and writes them to the socket
"""
