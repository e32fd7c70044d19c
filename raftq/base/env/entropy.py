"""The real implementation of `Entropy`. A forked process never repeats what its parent or a sibling draws."""

import os
import random

from raftq.base.env.process import after_fork

_jitter = random.Random()
after_fork(_jitter.seed)


def secure_bytes(count: int) -> bytes:
    """Random bytes from the operating system, for nonces and secrets."""
    return os.urandom(count)


class RealEntropy:
    """Uniform integers. `bits` comes from the operating system; `below` is fast and only for jitter."""

    __slots__ = ()

    def below(self, bound: int) -> int:
        assert bound > 0, "an empty range has no member"
        return _jitter.randrange(bound)

    def bits(self, count: int) -> int:
        assert count > 0, "no bits make no integer"
        return random.SystemRandom().randrange(1, 1 << count)
