"""Validates the entries of an SQS batch operation, and builds its response. A single operation is a batch of one."""

import re
from collections.abc import Sequence
from typing import Any, Final

from raftq.gateway.sqs.call import Json, SqsCall
from raftq.gateway.sqs.errors import SqsError

MAX_BATCH: Final = 10
_ENTRY_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,80}")

Outcome = Json | SqsError


def check_batch(entries: Sequence[Any]) -> None:
    if not entries:
        raise SqsError("EmptyBatchRequest", "The batch must have at least one entry.")
    if len(entries) > MAX_BATCH:
        raise SqsError(
            "TooManyEntriesInBatchRequest",
            f"Maximum number of entries per request are {MAX_BATCH}. You have sent {len(entries)}.",
        )
    if not all(_ENTRY_ID.fullmatch(entry.id) for entry in entries):
        raise SqsError(
            "InvalidBatchEntryId",
            "A batch entry id can only contain alphanumeric characters, hyphens and underscores. "
            "It can be at most 80 letters long.",
        )
    if len({entry.id for entry in entries}) < len(entries):
        raise SqsError("BatchEntryIdsNotDistinct", "Two batch entries have the same Id.")


def batch_result(call: SqsCall, entries: Sequence[Any], outcomes: Sequence[Outcome]) -> Json:
    successful, failed = [], []
    for entry, each in zip(entries, outcomes, strict=True):
        if isinstance(each, SqsError):
            fault = {"SenderFault": each.is_sender_fault, "Code": each.code, "Message": str(each)}
            failed.append({"Id": entry.id, **fault})
        else:
            successful.append({"Id": entry.id, **each})
    call.messages = len(successful)
    return {"Successful": successful, "Failed": failed}


def single_result(call: SqsCall, outcomes: Sequence[Outcome]) -> Json:
    if isinstance(outcome := outcomes[0], SqsError):
        raise outcome
    call.messages = 1
    return outcome
