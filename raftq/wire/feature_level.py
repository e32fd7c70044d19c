"""Feature levels in the peer handshake: the feature "level-N" names the highest one supported."""

import re
from collections.abc import Iterable

from raftq import levels


def level_features(level: int) -> tuple[str, ...]:
    return (f"level-{level}",) if levels.NAMED_LEVELS.at(level) else ()


def level_of(features: Iterable[str]) -> int:
    """A peer that names no level supports level 1."""
    matches = (re.fullmatch(r"level-([1-9][0-9]*)", feature) for feature in features)
    return max((int(match[1]) for match in matches if match), default=1)
