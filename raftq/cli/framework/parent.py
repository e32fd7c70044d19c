"""Makes a child process exit with its parent, however the parent ends.

Two mechanisms cover each other's gaps. The parent holds the write end of the child's standard input,
so the child reads end-of-file when the parent dies. On Linux the kernel also sends SIGKILL, which
reaches a stopped child. The kernel tracks the parent *thread*, so start such children from a thread
that outlives them.
"""

import ctypes
import os
import signal
import sys
import threading
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def exit_with_parent() -> None:
    """Kill this process as soon as its parent is gone."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    threading.Thread(target=_watch_standard_input, name="raftq-parent", daemon=True).start()


def exit_with_pool() -> None:
    """The initializer of a pool's workers, which would otherwise wait forever for a killed parent."""
    import multiprocessing  # noqa: PLC0415 - other commands start faster without it.

    def watch() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
            os._exit(1)

    threading.Thread(target=watch, name="raftq-parent", daemon=True).start()


def _watch_standard_input() -> None:
    while os.read(0, 1024):
        pass
    os.kill(os.getpid(), signal.SIGKILL)
