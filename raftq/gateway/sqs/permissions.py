"""Implements SQS queue policies: the attribute Policy, AddPermission and RemovePermission.

A cluster without users only stores a policy. In a cluster with users, its statements become raftq grants that
end with the queue, and a statement that grants cannot express is refused.

A policy that was set as a whole is stored in several labels (`sqs_queue.py`). A statement from AddPermission
is one label, `principal,principal action,action`.
"""

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftq.base.observability.logs import logger
from raftq.base.reserved_names import SQS_LABEL_PREFIX, OwnLabels
from raftq.base.security.permissions import User
from raftq.client.internal.serving import PolicyChange, change_policy
from raftq.errors import AccessDenied
from raftq.gateway.clients import policy_holders
from raftq.gateway.sqs import sqs_queue
from raftq.gateway.sqs.call import Json, QueueRequest, SqsCall
from raftq.gateway.sqs.errors import SqsError, bad_attribute, invalid, invalid_value
from raftq.gateway.sqs.sqs_queue import SqsQueue

Grants = set[tuple[str, str]]
"""Users and their raftq permissions."""

_PREFIX: Final = "Permission:"
_DOCUMENT: Final = "Policy"
_MAX_ACTIONS: Final = 7
_GRANTS: Final[dict[str, tuple[str, ...]]] = {
    "*": ("send", "receive"),
    "sendmessage": ("send",),
    "receivemessage": ("receive",),
    "deletemessage": ("receive",),
    "changemessagevisibility": ("receive",),
    "getqueueattributes": (),
    "getqueueurl": (),
}
_ACTION: Final = re.compile(
    r"\*|(Send|Delete)Message(Batch)?|ReceiveMessage|ChangeMessageVisibility(Batch)?"
    r"|(Create|Delete|Purge|Tag|Untag)Queue|[GS]etQueueAttributes|GetQueueUrl|(Add|Remove)Permission"
    r"|List(Queues|QueueTags|DeadLetterSourceQueues|MessageMoveTasks)|(Start|Cancel)MessageMoveTask"
)
_PRINCIPAL: Final = re.compile(r"arn:aws[\w-]*:iam::(?:([^:]+):root|[0-9]*:user/(.+))|([^:*]+)")

_log = logger("raftq.gateway")


# --- Policy documents --------------------------------------------------------------------------


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _one_or_all(values: list[str]) -> str | list[str]:
    return values[0] if len(values) == 1 else values


def _statements(policy: Json | None) -> list[Json]:
    return _as_list(policy.get("Statement", [])) if policy else []


def _decode(text: str) -> Json:
    """Parse a policy, and check its size and form. Raises: SqsError."""
    if len(text.encode()) <= sqs_queue.MAX_BYTES:
        with suppress(msgspec.DecodeError, RecursionError):
            policy = msgspec.json.decode(text, type=Json)
            if all(isinstance(each, dict) for each in _statements(policy)):
                return policy
    raise bad_attribute("Policy", f"Must be a JSON policy of up to {sqs_queue.MAX_BYTES} bytes.")


def check_syntax(text: str) -> None:
    """Refuse a policy that is not valid JSON of the right form. Raises: SqsError."""
    if text:
        _decode(text)


def _stored(queue: SqsQueue) -> Json | None:
    try:
        return _decode(sqs_queue.read_document(queue, _DOCUMENT))
    except SqsError:
        return None


def _added(call: SqsCall, name: str, label: str, text: str) -> Json:
    """The statement that a label from AddPermission stands for."""
    principals, _, actions = text.partition(" ")
    arns = [f"arn:aws:iam::{each}:root" for each in principals.split(",")]
    return {
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": _one_or_all(arns)},
        "Action": _one_or_all([f"SQS:{each}" for each in actions.split(",")]),
        "Resource": call.arn(name),
    }


def _all_statements(call: SqsCall, queue: SqsQueue) -> list[Json]:
    added = [_added(call, queue.name, *each) for each in queue.settings(_PREFIX).items()]
    return _statements(_stored(queue)) + added


def describe(call: SqsCall, queue: SqsQueue) -> dict[str, str]:
    """The Policy attribute, if there is one.

    A cluster with users leaves out the statements that it has stored while it was open and cannot enforce.
    Otherwise a `Deny` would seem to protect the queue, and Terraform would find nothing to correct.
    """
    policy = _stored(queue)
    stored = _all_statements(call, queue)
    shown = [each for each in stored if call.user is None or _granted(call, queue.name, [each])]
    if queue.settings(_PREFIX) or shown != stored:
        default = {"Version": "2008-10-17", "Id": f"{call.arn(queue.name)}/SQSDefaultPolicy"}
        return {"Policy": json.dumps((policy or default) | {"Statement": shown})} if shown else {}
    return {} if policy is None else {"Policy": sqs_queue.read_document(queue, _DOCUMENT)}


def labels_for(queue: SqsQueue | None, text: str) -> dict[str, str | None]:
    """The label changes that replace the whole policy."""
    added = [SQS_LABEL_PREFIX + _PREFIX + label for label in queue.settings(_PREFIX)] if queue else []
    return dict.fromkeys(added) | sqs_queue.document_changes(queue, _DOCUMENT, text)


# --- Enforcement -------------------------------------------------------------------------------


def _unenforceable(reason: str) -> SqsError:
    return SqsError(
        "UnsupportedOperation",
        f"This cluster has users, and cannot enforce the policy: {reason}. A statement may only "
        "allow raftq users to send and receive; see also `raftq user grant`.",
    )


def _grants_of(call: SqsCall, name: str, statement: Json) -> Grants:
    """Return the grants that a statement stands for. Raises: SqsError if grants cannot express it."""
    if extra := statement.keys() - {"Sid", "Effect", "Principal", "Action", "Resource"}:
        raise _unenforceable(f"it has a {min(extra)}")
    if statement.get("Effect") != "Allow":
        raise _unenforceable("its Effect is not Allow")
    own = re.compile(rf"\*|arn:[\w-]+:sqs:[\w*-]+:({call.settings.account}|\*):{re.escape(name)}")
    if not all(own.fullmatch(str(each)) for each in _as_list(statement.get("Resource", "*"))):
        raise _unenforceable("its Resource is not this queue")
    principal = statement.get("Principal")
    is_aws = isinstance(principal, dict) and principal.keys() == {"AWS"}
    given = _as_list(statement["Principal"]["AWS"]) if is_aws else ["*"]
    users = [match for each in given if (match := _PRINCIPAL.fullmatch(str(each)))]
    if len(users) < len(given):
        raise _unenforceable("its Principal is not a user")
    actions = [str(each).lower().removeprefix("sqs:") for each in _as_list(statement.get("Action"))]
    if unknown := set(actions) - _GRANTS.keys():
        raise _unenforceable(f"it has the Action {min(unknown)}")
    permissions = {each for action in actions for each in _GRANTS[action]}
    if not (users and permissions):
        raise _unenforceable("it lets nobody send or receive")
    return {(user[1] or user[2] or user[3], each) for user in users for each in permissions}


def _granted(call: SqsCall, name: str, statements: Iterable[Json]) -> Grants:
    """What stored statements have granted. Some may date from before the cluster had users."""
    grants: Grants = set()
    for statement in statements if call.user else ():
        with suppress(SqsError):
            grants |= _grants_of(call, name, statement)
    return grants


async def _users(call: SqsCall) -> dict[str | None, User]:
    """Return all users by name. Raises: AccessDenied unless the caller is an administrator."""
    if not (await call.client.whoami()).may("admin"):
        raise AccessDenied("changing a queue's permissions needs the admin permission")
    return {user.name: user for user in await call.client.list_users()}


async def _admit(call: SqsCall, name: str, statements: list[Json]) -> Grants:
    """The grants for new statements; none in a cluster without users. Raises: SqsError, AccessDenied."""
    if not statements:
        return set()
    if call.user is None:
        warn_if_open(call)
        _log.warning("the policy is stored but not enforced: the cluster has no users", queue=name)
        return set()
    grants = {each for statement in statements for each in _grants_of(call, name, statement)}
    users = await _users(call)
    if unknown_users := {user for user, _ in grants if user not in users}:
        raise invalid(f"The principal {min(unknown_users)} is not a raftq user.")
    return {(user, each) for user, each in grants if not users[user].may("admin")}


def warn_if_open(call: SqsCall) -> None:
    if call.user is None:
        call.warning = "The policy is stored but not enforced: the cluster has no users."


async def admit(call: SqsCall, name: str, text: str) -> Grants:
    """The grants for a new policy of the queue `name`. Raises: SqsError, AccessDenied."""
    return await _admit(call, name, _statements(_decode(text)) if text else [])


async def _change(call: SqsCall, name: str, change: PolicyChange, grants: Grants) -> None:
    for client in await policy_holders(call.client, name) if grants else ():
        for user, permission in sorted(grants):
            await change_policy(client, change, queue=name, user=user, permission=permission)


async def grant(call: SqsCall, name: str, grants: Grants) -> None:
    await _change(call, name, "add", grants)


async def revoke_except(call: SqsCall, queue: SqsQueue, kept: Grants) -> None:
    """Revoke what the queue's policy has granted, but nothing that an operator has. Raises: AccessDenied.

    Call it before any change of a policy. Below feature level 10 its grants were ordinary ones, which it adopts.
    """
    granted = _granted(call, queue.name, _all_statements(call, queue))
    users = await _users(call) if granted else {}
    granted = {(user, permission) for user, permission in granted if user in users}
    await _change(call, queue.name, "adopt", granted)
    await _change(call, queue.name, "remove", granted - kept)


# --- Operations --------------------------------------------------------------------------------


class _RemovePermissionRequest(QueueRequest):
    label: str


class _AddPermissionRequest(_RemovePermissionRequest):
    actions: list[str]
    principals: list[str] = msgspec.field(name="AWSAccountIds")


async def add_permission(call: SqsCall, request: _AddPermissionRequest) -> None:
    queue = await call.queue(request.queue_url)
    names = (request.label, *(request.principals or [""]))
    if not all(re.fullmatch(r"[A-Za-z0-9_.@-]{1,80}", name) for name in names):
        raise invalid("Label and AWSAccountIds must be names of 1 to 80 characters.")
    if len(request.actions) > _MAX_ACTIONS:
        raise SqsError("OverLimit", f"A statement has at most {_MAX_ACTIONS} actions.")
    for action in request.actions or [""]:
        if not _ACTION.fullmatch(action):
            raise invalid_value("ActionName", f"SQS:{action}", "It is not an action of SQS.")
    text = f"{','.join(request.principals)} {','.join(request.actions)}"
    try:
        grants = await _admit(call, queue.name, [_added(call, queue.name, request.label, text)])
    except SqsError as error:
        raise invalid(str(error)) from None
    await revoke_except(call, queue, _granted(call, queue.name, _all_statements(call, queue)))
    label = SQS_LABEL_PREFIX + _PREFIX + request.label
    if any(each.get("Sid") == request.label for each in _statements(_stored(queue))) or (
        not await call.client.update_labels(queue.name, OwnLabels({label: text}), expected={label: None})
    ):
        raise invalid_value("Label", request.label, "Already exists.")
    await grant(call, queue.name, grants)


async def remove_permission(call: SqsCall, request: _RemovePermissionRequest) -> None:
    queue = await call.queue(request.queue_url)
    statements = _all_statements(call, queue)
    others = [each for each in statements if each.get("Sid") != request.label]
    if len(others) == len(statements):
        raise invalid_value("Label", request.label, "can't find label.")
    if call.user:
        await _users(call)
    await revoke_except(call, queue, _granted(call, queue.name, others))
    changes: dict[str, str | None] = {SQS_LABEL_PREFIX + _PREFIX + request.label: None}
    policy = _stored(queue)
    kept = [each for each in _statements(policy) if each in others]
    if policy and kept != _statements(policy):
        text = msgspec.json.encode(policy | {"Statement": kept}).decode() if kept else ""
        changes |= sqs_queue.document_changes(queue, _DOCUMENT, text)
    await call.client.update_labels(queue.name, OwnLabels(changes))


OPERATIONS: Final = (add_permission, remove_permission)
