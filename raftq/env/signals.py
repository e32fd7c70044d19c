"""Signal handling that all of raftq's long-running commands share."""

import signal
import threading


def survive_hangup() -> None:
    """Keep SIGHUP from ending the process. Renewal hooks send it, but certificates reload without it.

    A handler that does nothing is used, because child processes would inherit SIG_IGN.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda *_: None)
