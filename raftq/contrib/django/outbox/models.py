"""The table of the transactional outbox: one row for each Django task that has yet to reach the cluster."""

from django.db import models


class OutboxTask(models.Model):
    """A task that the cluster is not known to have stored.

    `relay_at` is by the database's clock, so that a web server whose clock is ahead delays no task.
    """

    id = models.BigAutoField(primary_key=True)
    task_id = models.CharField(max_length=64, unique=True)
    task_path = models.TextField()
    backend = models.CharField(max_length=255)
    queue_name = models.CharField(max_length=80)
    key = models.BinaryField(null=True)
    body = models.BinaryField()
    created_at = models.DateTimeField()
    relay_at = models.DateTimeField()
    refusals = models.IntegerField(default=0)
    error = models.TextField(default="")

    class Meta:
        """Operators query the table by this name."""

        db_table = "raftq_outbox"
        indexes = (models.Index(fields=["backend", "queue_name", "relay_at", "id"], name="raftq_outbox_due"),)

    def __str__(self) -> str:
        return f"{self.task_path}, id {self.task_id}"
