"""Reads tests/default.txt, the list of what `tools/test` runs."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]


def entries():
    """The listed folders, files and tests, as absolute arguments for pytest."""
    lines = (TESTS / "default.txt").read_text("utf-8").splitlines()
    return [f"{TESTS}/{line}" for line in lines if line and not line.startswith("#")]


def narrow(arguments):
    """The list, if the arguments name the whole suite. Narrower paths take its place."""
    is_whole_suite = all(TESTS.is_relative_to(Path(each).resolve()) for each in arguments)
    return entries() if is_whole_suite else arguments
