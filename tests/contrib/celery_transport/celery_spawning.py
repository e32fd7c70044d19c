"""Makes a worker spawn its pool processes before Celery 5.7, which has an option for that."""

import os

import billiard

os.environ["FORKED_BY_MULTIPROCESSING"] = "1"
billiard.set_start_method("spawn", force=True)
