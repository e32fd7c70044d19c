"""Matches the encoded headers of a batch's messages against a partition's filters."""

from collections.abc import Sequence
from functools import cached_property

from raftq.batch import Headers, decode_headers
from raftq.errors import ProtocolError
from raftq.filters import Matcher


class BatchMatcher:
    """The filters of one partition's subscriptions, in their order."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._texts = texts
        self.everyone = (1 << len(texts)) - 1

    @cached_property
    def _matcher(self) -> Matcher:
        return Matcher(self._texts)

    def match(self, headers: Headers) -> int:
        """The mask of the subscriptions that want a message with these headers."""
        return self._matcher.match(headers)

    def masks(self, encoded: Sequence[bytes]) -> list[int]:
        """The mask of each message. Undecodable headers count as none."""
        found = {}
        for each in dict.fromkeys(encoded):
            try:
                found[each] = self.match(decode_headers(each))
            except ProtocolError:
                found[each] = self.match({})
        return [found[each] for each in encoded]

    def work(self, encoded: Sequence[bytes], most: int) -> int:
        """The steps that `masks` takes, or some number above `most`. Raises: ProtocolError."""
        steps = len(encoded)
        for each in dict.fromkeys(encoded):
            if steps > most:
                break
            headers = decode_headers(each)
            steps += len(headers) + self._matcher.match_counting(headers)[1]
        return steps
