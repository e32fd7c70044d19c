"""Exports and replays without a JVM."""

import asyncio
import pickle
from contextlib import nullcontext

from raftq.spark import task_runner as spark_tasks
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.recording import RecordingCursor
from raftq.spark.pipeline.recordings.recording_sources import open_recording


class Backwards:
    """Executors that run the last task first, each twice, and fail after `limit` tasks."""

    slots = 1
    limit = None
    tasks = 0

    def map(self, task, items):
        self.tasks = len(items)
        results = []
        for item in reversed(items):
            if len(results) == self.limit:
                raise OSError("killed")
            for _attempt in range(2):
                result = asyncio.run(task(pickle.loads(pickle.dumps(item))))
            results.append(pickle.loads(pickle.dumps(result)))
        return results


def run_backwards(monkeypatch):
    """Put `Backwards` in the place of Spark's executors, and return it."""
    running = Backwards()
    monkeypatch.setattr(spark_tasks, "executors", lambda *_: nullcontext(running))
    monkeypatch.setattr(export_files, "sync_path", lambda _path: None)
    return running


def played(source, **options):
    """By partition, the messages in the order in which a replay gets them."""
    recording = pickle.loads(pickle.dumps(open_recording(source, **options).filtered()))
    messages = {}

    async def play():
        for split in recording.splits:
            async for window in RecordingCursor(recording, None).read(split):
                for key, blocks in window.items():
                    for block in blocks:
                        messages.setdefault(key, []).extend(block.to_pylist())

    asyncio.run(play())
    return messages
