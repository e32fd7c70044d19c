"""Tracks whether the direct network path to one peer drops large packets, as it does with a wrong MTU.

`links.py` uses this to choose between a direct link and a tunnel through another node.
"""


class DirectPath:
    """What is known about the path to one peer, across connections."""

    def __init__(self) -> None:
        self.skips_filler = False
        """Whether the process at the peer's address is known to accept padding frames before a hello."""
        self.is_in_doubt = False
        """Whether the last hello got no response, or one from another node. Probes precede the next."""
        self.drops_large_packets = False
        """Whether the last small probe got a response, and the padded one after it did not."""

    def linked(self) -> None:
        """Record that a direct link has passed its handshake."""
        self.skips_filler = True
        self.is_in_doubt = False
        self.drops_large_packets = False
