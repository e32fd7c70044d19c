"""One application on each task queue, and what `bench.jobs_worker` measures of it."""
