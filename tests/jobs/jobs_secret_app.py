"""An application whose jobs no longer fit it, for workers with handler processes."""

import enum
import os

from raftq.jobs import Jobs

jobs = Jobs(queue_prefix=os.environ.get("JOBS_PREFIX", ""), unknown_task_timeout=0)


class Diagnosis(enum.Enum):
    FLU = 1


def treat(diagnosis: Diagnosis):
    pass


for name in "cards", "mail":
    jobs.task(name=name, queue=name, delivery_limit=1)(treat)
