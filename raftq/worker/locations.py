"""Finds the line of the application's code at which a job has failed, for `raftq job` and the dashboard."""

import sysconfig
import traceback
from types import FrameType
from typing import Final

from raftq.base.text.display import escape

_LENGTH_MAX: Final = 300
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen ")


def location_of(error: BaseException, task_name: str) -> str:
    """Return text like "/app/shop.py:17 in charge", or "" if only raftq's own code has run.

    It is the application's innermost frame. That of a library would be the same for all its callers.
    """
    frames = _frames(error)
    # A time limit cancels an async task. That cancellation has the line that it was waiting in.
    while not frames and isinstance(error, TimeoutError) and error.__context__ is not None:
        error = error.__context__
        frames = _frames(error)
    if not frames:
        return ""
    package = task_name.partition(".")[0]
    own = [each for each in frames if _package(each[0]) == package or not _is_installed(each[0])]
    frame, line = (own or frames)[-1]
    return escape(f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}")[-_LENGTH_MAX:]


def _frames(error: BaseException) -> list[tuple[FrameType, int]]:
    return [
        (frame, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if _package(frame) != "raftq" and not _is_standard(frame)
    ]


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_installed(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    # Libraries generate functions, such as a dataclass's `__init__`, under the name "<string>".
    return "site-packages" in path or "dist-packages" in path or path == "<string>"


def _is_standard(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(_STANDARD_LIBRARY) and not _is_installed(frame)
