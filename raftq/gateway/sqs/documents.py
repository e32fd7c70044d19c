"""Stores a long SQS queue attribute, such as a policy, in a queue's labels, which take only 256 characters each.

The text is compressed, and split over the labels `aws:NAME:00` and up.
"""

import zlib
from base64 import b85decode, b85encode
from typing import Final

from raftq.base.limits import KIB
from raftq.base.reserved_names import SQS_LABEL_PREFIX
from raftq.gateway.sqs.sqs_queue import SqsQueue

MAX_BYTES: Final = 20 * KIB
_PART_CHARACTERS: Final = 255
"""Whole base85 groups, so that parts left behind by a concurrent change decode as harmless trailing bytes."""


def read(queue: SqsQueue, name: str) -> str:
    """Return the attribute's text, or "" if it is not set or a native client has damaged its labels."""
    try:
        data = b85decode("".join(queue.settings(f"{name}:").values()))
        return zlib.decompressobj().decompress(data, MAX_BYTES).decode()
    except ValueError, zlib.error:
        return ""


def changes(queue: SqsQueue | None, name: str, text: str) -> dict[str, str | None]:
    """The label changes that replace the document. Empty text removes it."""
    parts: dict[str, str | None] = dict.fromkeys(queue.settings(f"{name}:")) if queue else {}
    data = b85encode(zlib.compress(text.encode(), 9), pad=True).decode() if text else ""
    for number, start in enumerate(range(0, len(data), _PART_CHARACTERS)):
        parts[f"{number:02}"] = data[start : start + _PART_CHARACTERS]
    return {f"{SQS_LABEL_PREFIX}{name}:{number}": part for number, part in parts.items()}
