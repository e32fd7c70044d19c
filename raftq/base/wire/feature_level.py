"""Encodes a node's feature level in the peer handshake, so that nodes can agree on one during an upgrade.

The feature "level-N" names the highest level of replicated behavior that the node supports.
"""

import re
from collections.abc import Iterable


def level_feature(level: int) -> str:
    return f"level-{level}"


def level_of(features: Iterable[str]) -> int:
    """Return the highest level among a peer's features. A peer that names none supports level 1."""
    matches = (re.fullmatch(r"level-([1-9][0-9]*)", feature) for feature in features)
    return max((int(match[1]) for match in matches if match), default=1)
