"""The simulator's randomness: one generator per name, all derived from the run's seed.

A generator depends only on the seed and its name. One node's draws therefore do not affect
another's, and adding a generator leaves the draws of existing ones unchanged.

Python draws its own seed for hashes at startup, so `fix_hashes` restarts the interpreter with a fixed one.
"""

import os
import random
import sys

import xxhash

HASH_SEED = "0"


def derived_seed(seed: int, *names: str) -> int:
    """Derive a seed for `names`. It uses xxh3, because Python's hash differs between processes."""
    assert all("/" not in name for name in names), "a slash would make names ambiguous"
    return xxhash.xxh3_128_intdigest("/".join((str(seed), *names)).encode())


def generator(seed: int, *names: str) -> random.Random:
    return random.Random(derived_seed(seed, *names))


class SimEntropy:
    """The `Entropy` of one process."""

    __slots__ = ("_random",)

    def __init__(self, seed: int, *names: str) -> None:
        self._random = generator(seed, *names)

    def below(self, bound: int) -> int:
        assert bound > 0, "bound must be positive"
        return self._random.randrange(bound)

    def bits(self, count: int) -> int:
        assert count > 0, "count must be positive"
        return self._random.randrange(1, 1 << count)


def has_fixed_hashes() -> bool:
    """Whether hash randomization is off in this process."""
    return not sys.flags.hash_randomization


def fix_hashes() -> None:
    """If hashes are randomized, re-execute the current command with a fixed hash seed.

    The iteration order of a set of str or bytes depends on a seed that Python draws at startup. State
    machines must not depend on that order at all. The simulator fixes the seed so that code that does
    (a library, a test) also repeats in another process.
    """
    if has_fixed_hashes():
        return
    environment = os.environ | {"PYTHONHASHSEED": HASH_SEED}
    sys.stdout.flush()
    sys.stderr.flush()
    command = [sys.executable, *sys.orig_argv[1:]]
    os.execve(sys.executable, command, environment)  # noqa: S606 - our own command line again.
