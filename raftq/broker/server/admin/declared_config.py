"""Keeps what raftq writes into a configuration by itself from making a program's `create_queue` fail.

Creating a queue that exists succeeds only if the configurations are equal. But raftq records filtered
subscriptions and redrives in a queue's labels (like SQS tags), which the declaring program cannot know.
And the retries that a queue got by default depend on the release that created it.
"""

from collections.abc import Mapping
from typing import Any

from raftq.base.labels import with_settings_of
from raftq.base.queue_options import LABEL_PREFIX, labels_of
from raftq.base.reserved_names import is_compared
from raftq.base.retry_defaults import with_defaults_of
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.subscriptions import filter_label


def declared_again(options: Mapping[str, Any], present: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration for these options, with the present default retries, settings and records.

    Raises: InvalidArgument.
    """
    declared = QueueConfig.from_user(with_defaults_of(options, present)).to_map()
    labels = with_settings_of(labels_of(declared), labels_of(present))
    declared |= {LABEL_PREFIX + name: text for name, text in labels.items()}
    config = {key: value for key, value in declared.items() if not _is_record(key)}
    config |= {key: value for key, value in present.items() if _is_record(key)}
    in_stored_order = QueueConfig.from_map(config).to_map()
    return filter_label.with_names_of(in_stored_order, present)


def _is_record(key: str) -> bool:
    return not is_compared(key.removeprefix(LABEL_PREFIX))
