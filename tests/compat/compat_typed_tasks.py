"""An application with typed tasks. As a script, it runs a worker, or prints the result of a job."""

import enum
import sys
from typing import NamedTuple
from uuid import UUID

from raftq.jobs import Jobs

Color = enum.StrEnum("Color", "RED BLUE")


class Point(NamedTuple):
    x: int
    color: Color


def application(url):
    jobs = Jobs(url)

    @jobs.task(name="show", keep_result=True, key="{value}", dedup_id="{value}", delivery_limit=1)
    def show(value: Point | UUID) -> tuple[str, Point | UUID]:
        return type(value).__name__, value

    return jobs, show


if __name__ == "__main__":
    url, *job_ids = sys.argv[1:]
    jobs, show = application(url)
    if job_ids:
        print([jobs.get(job_id).result() for job_id in job_ids])
    else:
        print(show.enqueue(Point(1, Color.RED)).id)
        jobs.worker(burst=True).run()
    jobs.close()
