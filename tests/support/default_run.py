"""Reads tests/default.txt, the list of what `tools/test` runs."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]


def _lines():
    lines = (TESTS / "default.txt").read_text("utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def entries():
    """The listed folders, files and tests, as absolute arguments for pytest."""
    return [f"{TESTS}/{line}" for line in _lines() if not line.startswith("!")]


def excluded_files():
    """The files that a line with `!` takes out of a listed folder."""
    return [TESTS / line.removeprefix("!") for line in _lines() if line.startswith("!")]


def narrow(config):
    """Collect only the list, if the arguments name the whole suite. Narrower paths take its place."""
    if all(TESTS.is_relative_to(Path(each).resolve()) for each in config.args):
        config.args = entries()
        config.option.ignore = [*(config.option.ignore or ()), *map(str, excluded_files())]
