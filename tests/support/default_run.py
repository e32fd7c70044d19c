"""Reads tests/default.txt, the list of what `tools/test` runs."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]


def entries():
    """The listed folders, files and tests, as absolute arguments for pytest."""
    lines = (TESTS / "default.txt").read_text("utf-8").splitlines()
    return [f"{TESTS}/{line}" for line in lines if line and not line.startswith("#")]


def narrow(arguments):
    """Replace each path by the entries within it. A path that has none runs whole."""
    narrowed = []
    for argument in arguments:
        path = Path(argument).resolve()
        within = [each for each in entries() if Path(each.partition("::")[0]).is_relative_to(path)]
        narrowed += within or [argument]
    return narrowed
