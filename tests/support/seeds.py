"""`--seed-offset N` adds N to every seed, to expose tests that pass only with a lucky one.

Any change of timing in the product redraws a simulated run, just as another seed does. The offset
reaches the simulator and every `random.Random` with a number for a seed, in this process only:
a test that gives a seed to a child process adds the fixture `seed_offset` to it.
To repeat a failure, run the test with the same offset. `raftq simulate --seed S+N` can differ from
seed S under offset N: what a run derives from the seed's remainder, such as having users, stays.
"""

import random

from raftq.sim.environment import entropy

DERIVED_SEEDS_FROM = 2**64
"""The simulator's derived seeds have 128 bits, and already include the offset."""

_DERIVED_SEED = entropy.derived_seed
_SEED_GENERATOR = random.Random.seed


def keep_fixed(patch):
    """Undo the offset, for a test that compares a run with a golden file or with another process."""
    patch.setattr(entropy, "derived_seed", _DERIVED_SEED)
    patch.setattr(random.Random, "seed", _SEED_GENERATOR)


def shift_all(patch, offset):
    """Shift the seeds until `patch`, a `pytest.MonkeyPatch`, is undone."""
    derived_seed = entropy.derived_seed
    seed_generator = random.Random.seed

    def derived_from_shifted(seed, *names):
        return derived_seed(seed + offset, *names)

    def seed_shifted(generator, a=None, version=2):
        if isinstance(a, int) and a < DERIVED_SEEDS_FROM:
            a += offset
        seed_generator(generator, a, version)

    patch.setattr(entropy, "derived_seed", derived_from_shifted)
    patch.setattr(random.Random, "seed", seed_shifted)
