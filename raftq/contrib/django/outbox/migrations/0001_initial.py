"""Creates the outbox's table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Creates the table and its index. Django finds this class by the name of its module."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("task_id", models.CharField(max_length=64, unique=True)),
                ("task_path", models.TextField()),
                ("backend", models.CharField(max_length=255)),
                ("queue_name", models.CharField(max_length=80)),
                ("key", models.BinaryField(null=True)),
                ("body", models.BinaryField()),
                ("created_at", models.DateTimeField()),
                ("relay_at", models.DateTimeField()),
                ("refusals", models.IntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={"db_table": "raftq_outbox"},
        ),
        migrations.AddIndex(
            model_name="OutboxTask",
            index=models.Index(fields=["backend", "queue_name", "relay_at", "id"], name="raftq_outbox_due"),
        ),
    )
