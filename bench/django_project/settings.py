"""The defaults, with a queue of its own for each run."""

import os
from pathlib import Path

DONE = Path(os.environ["BENCH_DONE"])
INSTALLED_APPS = ["raftq.contrib.django", "bench.django_project"]
TASKS = {
    "default": {
        "BACKEND": "raftq.contrib.django.RaftqBackend",
        "OPTIONS": {"url": os.environ["BENCH_BROKER"], "queue_prefix": f"{DONE.name}."},
    }
}
