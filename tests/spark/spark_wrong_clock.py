"""Gives Python processes wrong clocks."""

_SITECUSTOMIZE = """
import pathlib, time

def shifted(clock, shift):
    def read():
        return clock() + shift
    return read

for name in "monotonic", "time":
    setattr(time, name, shifted(getattr(time, name), {seconds}))
    setattr(time, name + "_ns", shifted(getattr(time, name + "_ns"), {seconds} * 10**9))
pathlib.Path(__file__).with_name("used").touch()
"""


def wrong_clock(directory, seconds):
    """A folder for PYTHONPATH that shifts the wall clock and the monotonic one. It gets a file `used`."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(seconds=seconds))
    return directory
