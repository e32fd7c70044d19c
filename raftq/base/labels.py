"""Keeps the settings that raftq stores in a queue's labels apart from the labels of its users.

Rules:

1. Only raftq's own code writes a reserved label. One of them says that an SQS queue's bodies are encrypted.
2. A user's update merges. To replace all labels would remove those that the user never saw.
3. A user may give the label of a `Jobs` application to a queue that has none, but not change it.
   The queue's jobs would pass to another application.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.reserved_names import APPLICATION_LABEL, FILTERS_LABEL, MOVE_LABEL, RESTORE_LABEL, is_reserved_label
from raftq.errors import InvalidArgument

_RECORDS: Final = (FILTERS_LABEL, MOVE_LABEL, RESTORE_LABEL)
"""The reserved labels that are no settings: nodes keep the first by themselves, and the others end with a copy."""


class OwnLabels(dict[str, Any]):
    """Labels that raftq's own code gives to the client. They may be reserved, and `update_queue` replaces all."""


def user_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """The labels that a user may name."""
    return {name: text for name, text in labels.items() if _is_for_users(name)}


def check_user_labels(labels: object) -> None:
    """Refuse reserved names (rule 1). The cluster checks the types and lengths. Raises: InvalidArgument."""
    if isinstance(labels, OwnLabels) or not isinstance(labels, Mapping):
        return
    for name in labels:
        if isinstance(name, str) and not _is_for_users(name):
            raise InvalidArgument(
                f"the label {name!r:.100} is reserved for a setting of raftq; choose another name, "
                "or change the setting where it was made, such as through the SQS API"
            )


def check_application_is_kept(present: Mapping[str, str], changes: Mapping[str, str | None]) -> None:
    """Refuse to change or remove the label of an application (rule 3). Raises: InvalidArgument."""
    prefix = present.get(APPLICATION_LABEL)
    if prefix is not None and changes.get(APPLICATION_LABEL, prefix) != prefix:
        raise InvalidArgument(
            f"the label {APPLICATION_LABEL!r} is reserved once it is set: the queue belongs to the application "
            f"with the prefix {prefix!r}; give another application a queue of its own"
        )


def merged(present: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """The labels after these changes, in which None removes one."""
    return {name: text for name, text in {**present, **changes}.items() if text is not None}


def with_settings_of(labels: Mapping[str, str], present: Mapping[str, str]) -> dict[str, str]:
    """A whole set of labels, with the present settings if it names none, because its author then knows of none."""
    if any(map(_is_setting, labels)):
        return dict(labels)
    return {name: text for name, text in present.items() if _is_setting(name)} | dict(labels)


def replaced(present: Mapping[str, str], labels: Mapping[str, str]) -> dict[str, str]:
    """The labels after an update that replaces them, as a copy's does, and any of a client of 0.9.0."""
    application = {name: text for name, text in present.items() if name == APPLICATION_LABEL}
    return application | with_settings_of(labels, present)


def _is_for_users(name: str) -> bool:
    return name == APPLICATION_LABEL or not is_reserved_label(name)


def _is_setting(name: str) -> bool:
    return not _is_for_users(name) and name not in _RECORDS
