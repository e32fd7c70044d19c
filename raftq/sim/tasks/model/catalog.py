"""Declares the simulated application as data, which both its code and the model read. Times are in seconds."""

from typing import Final, NamedTuple

SHOP: Final = "shop"
MAIL: Final = "mail"
"""The two services. They share a prefix, and the shop calls the mail's task as a remote one."""

FIRST_VERSION: Final = 0
CHANGED_VERSION: Final = 1
"""It renumbers an enum, adds and removes a task, and inserts and removes a parameter."""
TOLERANT_VERSION: Final = 2
"""It can run the calls of both others."""

FLOW: Final = "flow"
"""Stands for the task in the call that starts a flow."""

DAY: Final = 86_400
"""The default `results_ttl` and `dedup_window`."""
SLOTS: Final = 6
DELIVERY_LIMIT: Final = 3
QUEUE_DELIVERY_LIMIT: Final = 6
VISIBILITY_TIMEOUT: Final = 3
DELAY: Final = 2
"""The delay of every call that has one."""
TIME_LIMIT: Final = 2
"""The `max_handling_time` that an operator may give the queue of the task with a key."""

PRIVATE_ARGUMENT: Final = "private-argument"
PRIVATE_RESULT: Final = "private-result"
PRIVATE_ERROR: Final = "private-error"


class DeclaredTask(NamedTuple):
    """A task's options. A call's *group* is its key, dedup id or `unique` value, whichever the task has."""

    queue: str = "default"
    service: str = SHOP
    versions: tuple[int, ...] = (FIRST_VERSION, CHANGED_VERSION, TOLERANT_VERSION)
    has_key: bool = False
    has_dedup_id: bool = False
    is_unique: bool = False
    expires: int | None = None
    keeps_result: bool = True
    has_on_failure: bool = True
    acks_early: bool = False
    changes_signature: bool = False

    @property
    def may_not_fit(self) -> bool:
        """Whether some version cannot run some call of the task."""
        return self.changes_signature or len(self.versions) <= TOLERANT_VERSION


TASKS: Final = {
    "plain": DeclaredTask(),
    "bare": DeclaredTask(keeps_result=False, has_on_failure=False),
    "export": DeclaredTask(),
    "keyed": DeclaredTask(queue="ledger", has_key=True),
    "once": DeclaredTask(has_dedup_id=True),
    "unique": DeclaredTask(is_unique=True),
    "expiring": DeclaredTask(expires=4),
    "reminder": DeclaredTask(has_dedup_id=True, expires=4),
    "early": DeclaredTask(acks_early=True, has_on_failure=False),
    "added": DeclaredTask(versions=(CHANGED_VERSION, TOLERANT_VERSION)),
    "retired": DeclaredTask(versions=(FIRST_VERSION, TOLERANT_VERSION)),
    "refund": DeclaredTask(changes_signature=True, has_on_failure=False),
    "clean": DeclaredTask(changes_signature=True, has_on_failure=False),
    "letter": DeclaredTask(queue="mail", service=MAIL),
}


class Configuration(NamedTuple):
    """The settings that a seed draws."""

    has_dead_letter_queue: bool
    unknown_task_timeout: int
    has_plain_tasks: bool = False
    """Whether the tasks of `TASKS` are `def` functions, which run on threads. Alarms and ticks are always async."""
    is_encrypted: bool = False
