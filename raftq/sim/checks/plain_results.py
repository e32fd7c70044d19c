"""Checks the results of plain programs (`workloads/plain.py`), from nothing but what those programs saw.

Rules

1. Every confirmed message is processed. A dead letter does not count, because it needs an operator.
2. In an ordered queue, the confirmed messages of a key are first processed in the order in which they were sent.
3. A reader's pass has every confirmed message once.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

from raftq.base.text.plurals import counted


class SentMessages:
    """The confirmed messages of one sender, which makes one call at a time."""

    def __init__(self) -> None:
        self.keys: dict[bytes, bytes] = {}
        """The key of each body, in the order of sending."""

    def confirmed(self, body: bytes, key: bytes) -> None:
        self.keys[body] = key


class ProgramResults:
    """What one consumer or reader, named `program`, has made of the messages in `sent`."""

    def __init__(self, program: str, sent: SentMessages, *, is_ordered: bool = False, is_pass: bool = False) -> None:
        self._program = program
        self._sent = sent
        self._is_ordered = is_ordered
        self._is_pass = is_pass
        self._times: Counter[bytes] = Counter()
        """How often each body was processed, in the order of the first times."""

    def processed(self, body: bytes) -> None:
        self._times[body] += 1

    @property
    def unprocessed(self) -> list[bytes]:
        return [body for body in self._sent.keys if body not in self._times]

    def violations(self) -> Iterator[str]:
        """Yield the first violation of each rule."""
        if unprocessed := self.unprocessed:
            confirmed = counted(len(self._sent.keys), "confirmed message")
            yield f"{self._program} has never processed {len(unprocessed)} of {confirmed}, first {unprocessed[0]!r}"
        if self._is_ordered and (swapped := self._first_swapped(self._times)):
            later, earlier = swapped
            yield f"{self._program} has processed a key out of order: {later!r} before {earlier!r}"
        if self._is_pass and (repeated := [body for body, times in self._times.items() if times > 1]):
            yield f"{self._program} has counted {repeated[0]!r} twice"

    def _first_swapped(self, bodies: Iterable[bytes]) -> tuple[bytes, bytes] | None:
        """A send whose outcome is unknown may be stored at any later time, so only confirmed ones have an order."""
        positions = {body: position for position, body in enumerate(self._sent.keys)}
        latest: dict[bytes, bytes] = {}
        for body in filter(positions.__contains__, bodies):
            key = self._sent.keys[body]
            previous = latest.get(key)
            if previous is not None and positions[previous] > positions[body]:
                return previous, body
            latest[key] = body
        return None
