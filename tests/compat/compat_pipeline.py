"""Runs the pipeline of `compat_running.py` with a released client."""

from contextlib import contextmanager
from subprocess import PIPE

from compat_processes import HERE, WAIT_SECONDS, spawn
from compat_site import DAY

import raftq


@contextmanager
def with_pipeline(url, release):
    """Yields functions that wait for a further round of messages, and that move a partition to the other group."""

    def progress():
        print("round", file=script.stdin, flush=True)
        assert script.stdout.readline() == "round\n"

    def move(partition):
        for name in "pipeline-a", "pipeline-d":
            group = client.describe_queue(name).partitions[partition].group
            client.cluster.move_partition(name, partition, 3 - group, force=True)

    options = {"partitions": 2, "ordering": "key", "visibility_timeout": DAY}
    with raftq.Client(url, timeout=WAIT_SECONDS) as client:
        client.create_queue("pipeline-a", **options)
        client.create_queue("pipeline-d", **options)
        for name in "bc":
            client.create_queue(f"pipeline-{name}", colocate_with="pipeline-a", **options)
        with spawn(release, HERE / "compat_running.py", url, "pipeline", stdin=PIPE, stdout=PIPE) as script:
            try:
                progress()
                yield progress, move
                script.stdin.close()
                assert script.wait(WAIT_SECONDS) == 0
            finally:
                script.kill()
