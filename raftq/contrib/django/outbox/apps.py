"""The app's label, which would otherwise clash with a project's own app called "outbox"."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Provides the outbox's table."""

    name = "raftq.contrib.django.outbox"
    label = "raftq_outbox"
    verbose_name = "raftq outbox"
