"""The version of raftq. A literal, because importing `importlib.metadata` slows every start."""

VERSION = "0.10.0"

RELEASE_FEATURE = "release-0.10"
"""What nodes and clients name in their handshakes, so that they can tell each other from the last release."""
