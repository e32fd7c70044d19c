"""Derives the permissions that a CONTROL request needs from its operation's declaration, for `guard.py`."""

from typing import Any, Final, NamedTuple

from raftq.base.placement.federation import subscription_note_prefix
from raftq.base.reserved_names import LAYOUT_CURSOR_PREFIX
from raftq.base.security.permissions import QUEUE_PERMISSIONS, SYSTEM_QUEUES, User, may_in_part
from raftq.base.wire import control
from raftq.base.wire import operations as ops

DESCRIBE: Final = "describe"
"""Not a grant of its own: any permission on a queue, or audit, allows it."""

_RETENTION: Final = frozenset({"retain_seconds", "retain_bytes"})

_OF_ONE_SUBSCRIPTION: Final = frozenset(
    {
        ops.SUBSCRIBE.name,
        ops.UNSUBSCRIBE.name,
        ops.UPDATE_SUBSCRIPTION.name,
        ops.UPDATE_POLICY.name,
        ops.SEEK.name,
        ops.LEASE.name,
        ops.SETTLE_LEASES.name,
        ops.PURGE_LEASES.name,
        ops.PASS_LETTERS.name,
        ops.PURGE_QUEUE.name,
        ops.DEAD_LETTERS.name,
        ops.REDRIVE.name,
        ops.SKIP.name,
        ops.REDELIVER.name,
        ops.PURGE_DEAD.name,
        ops.WHY.name,
        ops.LIST_CONSUMERS.name,
        ops.LARGEST_KEYS.name,
        ops.MESSAGE_STATES.name,
    }
)
"""These touch only the subscription that they name, so a grant on it is enough.

Having a field `subscription` does not qualify an operation, so one that is forgotten here is refused.
"""


class RequiredPermission(NamedTuple):
    """A permission on the cluster, or on a queue given by name or id."""

    permission: str
    queue: str | int | None = None
    alternative: str | None = None
    """Another permission that is enough."""
    subscription: str | None = None
    """A grant on this subscription is enough."""
    is_for_any_subscription: bool = False
    """A grant on any subscription of the queue is enough."""

    def is_met(self, user: User, queue_name: str) -> bool:
        if self.permission == DESCRIBE:
            return user.sees(queue_name)
        enough = filter(None, (self.permission, self.alternative))
        if self.is_for_any_subscription:
            return any(may_in_part(user, each, queue_name) for each in enough)
        return any(user.may(each, queue_name or None, self.subscription) for each in enough)


def _cursor_need(fields: dict[str, Any]) -> RequiredPermission:
    """Return the permission for an operation on a cursor, a reader's stored position.

    A federation also stores its own records ("notes") about subscriptions as cursors. Whoever creates a
    federated queue, or changes a subscription, must be able to update those.
    """
    queue, cursor, subscription = fields["name"], fields.get("cursor"), fields.get("notes_of")
    if subscription and (cursor is None or _is_note_of(subscription, fields)):
        return RequiredPermission("receive", queue, "manage", subscription)
    is_note = cursor is not None and cursor.startswith(LAYOUT_CURSOR_PREFIX)
    return RequiredPermission("receive", queue, "manage" if is_note else None)


def _is_note_of(subscription: str, fields: dict[str, Any]) -> bool:
    is_of_reader = bool(fields.get("reads_all"))
    return not is_of_reader and fields["cursor"].startswith(subscription_note_prefix(subscription))


def control_needs(operation: ops.AnyOperation, fields: dict[str, Any]) -> list[RequiredPermission]:
    """Return all that a validated request needs. Without a queue, a queue permission means `admin`."""
    queues = [
        fields[name]
        for name, field in operation.fields.items()
        if (field.shape == "queue name" or name == "queue") and fields.get(name) is not None
    ]
    permission = operation.permission
    if permission == "authenticated":
        return [RequiredPermission(DESCRIBE, queue) for queue in queues]
    if permission not in QUEUE_PERMISSIONS:
        return [RequiredPermission(permission)]
    if operation.cleans_system_queues and fields["name"] in SYSTEM_QUEUES:
        return [RequiredPermission("admin")]
    if operation in (ops.CURSORS, ops.COMMIT_CURSOR, ops.DROP_CURSOR):
        return [_cursor_need(fields)]
    if operation is ops.HOLDS_BATCH:
        # A redrive by receipt asks this first, and needs only `manage`.
        return [RequiredPermission(permission, fields["name"], "manage", is_for_any_subscription=True)]
    if operation in (ops.DEAD_LETTER_SOURCES, ops.RELEASE_IMPORTED):
        # Consumers need these, which name no subscription. Their handlers limit them to the caller's.
        return [RequiredPermission(permission, fields["name"], is_for_any_subscription=True)]
    subscription = None
    if operation.name in _OF_ONE_SUBSCRIPTION:
        subscription = fields.get("subscription") or control.DEFAULT_SUBSCRIPTION
    needs = [RequiredPermission(permission, each, subscription=subscription) for each in queues] or [
        RequiredPermission("admin")
    ]
    if operation is ops.CANCEL and fields.get("ready"):
        # Offsets are easy to guess, so with `send` alone any producer could empty the queue.
        needs.append(RequiredPermission("receive", fields["name"]))
    if operation not in (ops.CREATE_QUEUE, ops.UPDATE_QUEUE):
        return needs

    name, config, is_update = fields["name"], fields["config"], operation is ops.UPDATE_QUEUE
    is_retention = config.keys() <= _RETENTION and all(config.values())
    if is_update and name in SYSTEM_QUEUES and is_retention:
        return [RequiredPermission("admin")]
    if target := config.get("dead_letter_queue"):
        needs.append(RequiredPermission("send", control.check_queue_name(target)))
        if is_update:  # Redirecting a queue's messages is a way to read them.
            needs.append(RequiredPermission("receive", name))
    if neighbor := config.get("colocate_with"):
        needs.append(RequiredPermission(DESCRIBE, control.check_queue_name(neighbor)))
    return needs
