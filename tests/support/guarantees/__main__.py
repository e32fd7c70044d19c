"""The program behind tools/plant-bugs."""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from support.guarantees.page import ROOT, read_page
from support.guarantees.planting import Prover, TreeCopy
from support.guarantees.table import read_table

MESSAGE_CHARACTERS_MAX = 1500


def prove(bugs):
    missed = []
    with tempfile.TemporaryDirectory(prefix="bugs-") as scratch:
        prover = Prover(TreeCopy(ROOT, Path(scratch)))
        for number, bug in enumerate(bugs, 1):
            start = time.monotonic()
            objection = prover.objection_to(bug)
            seconds = time.monotonic() - start
            verdict = f"MISSED: {objection[:MESSAGE_CHARACTERS_MAX]}" if objection else "caught"
            print(f"{number}/{len(bugs)} {bug.name} ({seconds:.0f} s): {verdict}", flush=True)
            if objection:
                missed.append(bug.name)
    print(f"{len(bugs) - len(missed)} of {len(bugs)} bugs were caught.", *missed)
    return 1 if missed else 0


def main():
    parser = argparse.ArgumentParser(prog="tools/plant-bugs")
    parser.add_argument("names", nargs="*")
    parser.add_argument("--unproved", action="store_true")
    options = parser.parse_args()
    table = read_table()
    if options.unproved:
        unproved = table.unproved(read_page())
        for promise in unproved:
            print(f"{promise.section}: {promise.text}")
        return 1 if unproved else 0
    names = set(options.names)
    known = {name for bug in table.bugs for name in (bug.name, bug.part)}
    if unknown := names - known:
        parser.error(f"tests/guarantees/bugs has no bug or file named {', '.join(sorted(unknown))}")
    return prove([bug for bug in table.bugs if not names or names & {bug.name, bug.part}])


if __name__ == "__main__":
    sys.exit(main())
