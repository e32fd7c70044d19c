"""How far a reader's cursor is behind. Nodes and clients share this, so that they report the same lag."""


def cursor_lag(offset: int, *, first: int, end: int) -> int:
    """The retained messages from a cursor on. What retention has removed can no longer be read."""
    return max(end - max(offset, first), 0)
