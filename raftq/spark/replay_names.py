"""Defines the placeholders in a `raftq replay` command, and the queue names that its `--prefix` gives.

`raftq analyze` prints such commands, and `raftq replay` resolves or refuses the placeholders.
"""

import hashlib
from typing import Final

from raftq.base.limits import MAX_QUEUE_NAME
from raftq.errors import InvalidArgument

TARGET_PLACEHOLDER: Final = "TEST_CLUSTER_URL"
"""A printed command has this for `--to`. It is a plain word, so a shell neither expands nor redirects it."""

RUN: Final = "{run}"
"""In a prefix, this stands for an id that no other replay has. No queue's name can have braces."""

_DIGEST_CHARACTERS: Final = 8


def refuse_placeholder(target: str) -> None:
    """Raise InvalidArgument if the target of a printed command was not filled in."""
    if target == TARGET_PLACEHOLDER:
        raise InvalidArgument(
            f"replace {TARGET_PLACEHOLDER} with the URL of the cluster to replay on, such as "
            "raftq://staging:7400; `raftq dev` starts one on this machine"
        )


def prefixed(prefix: str, queue: str) -> str:
    """The queue's name in the target. One that would be too long ends with a digest of the rest."""
    name = prefix + queue
    kept = MAX_QUEUE_NAME - _DIGEST_CHARACTERS - 1
    # A prefix is never cut, because it is what keeps the name apart from those of real queues.
    if len(name) <= MAX_QUEUE_NAME or len(prefix) > kept:
        return name
    digest = hashlib.sha256(queue.encode()).hexdigest()
    return f"{name[:kept]}-{digest[:_DIGEST_CHARACTERS]}"
