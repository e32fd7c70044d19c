"""TLS over any `Network`: the stream layer, contexts that reload, and certificates."""

from typing import Final

MODES: Final = ("allow", "prefer", "require")
"""A node's steps from plain text to TLS. Nodes one step apart can connect to each other."""

DEFAULT_DAYS: Final = 825
"""Lifetime of a node certificate that raftq issues."""
