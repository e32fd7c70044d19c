"""The application of the workers that the tests of flows kill. Each run leaves two lines in a file."""

import json
import os
import time

from raftq.jobs import Jobs, current

jobs = Jobs(queue_options={"visibility_timeout": "2s", "delivery_limit": None})


def note(path, *event):
    file = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{json.dumps(event)}\n".encode())
    os.close(file)


@jobs.task
def work(path, flow, step, member, seconds):
    note(path, "began", flow, step, member, None)
    previous = [job.result() for job in current().previous]
    time.sleep(seconds)
    note(path, "ended", flow, step, member, previous)
    return [flow, step, member]
