"""Numbers with their nouns, for texts that people read."""


def counted(count: int, one: str, many: str = "", *, grouped: bool = False) -> str:
    """Such as "1 queue" or "2 queues". `many` is for other plurals, and `grouped` separates thousands."""
    number = f"{count:,}" if grouped else str(count)
    words = one if count == 1 else many or f"{one}s"
    return f"{number} {words}"
