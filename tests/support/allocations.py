"""Measures the memory that a test's own calls keep, whatever earlier tests left in the process."""

import gc
import tracemalloc
from contextlib import contextmanager

FRAMES = 16
"""How far below the test's file an allocation may be."""


@contextmanager
def traced(test_file):
    """Yields a function that returns the bytes that calls from `test_file` have kept so far.

    tracemalloc's own total includes other threads, and the finalizers of other tests' garbage.
    """

    def kept():
        gc.collect()  # Empties Python's free lists.
        sites = tracemalloc.take_snapshot().statistics("traceback")
        return sum(site.size for site in sites if is_own(site.traceback))

    def is_own(traceback):
        files = {frame.filename for frame in traceback}
        return test_file in files and __file__ not in files

    gc.collect()
    tracemalloc.start(FRAMES)
    try:
        yield kept
    finally:
        tracemalloc.stop()
