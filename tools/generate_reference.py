"""Generate the reference pages from the code. The output is deterministic."""

import argparse
import difflib
import os
import sys
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

PAGES = {
    "analysis": "docs/reference/analysis.md",
    "api": "docs/reference/api.md",
    "celery": "docs/reference/celery.md",
    "commands": "docs/reference/commands.md",
    "errors": "docs/reference/errors.md",
    "limits": "docs/reference/limits.md",
    "logs": "docs/reference/logs.md",
    "metrics": "docs/reference/metrics.md",
    "protocol": "docs/PROTOCOL.md",
    "queue_options": "docs/reference/queue-options.md",
    "reserved_names": "docs/reference/reserved-names.md",
    "settings": "docs/reference/settings.md",
    "spark": "docs/reference/spark.md",
}
"""The page that each module of `reference` renders."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", help=f"{', '.join(PAGES)}; all by default")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--check", action="store_true", help="fail if a page is out of date")
    choice.add_argument("--print", action="store_true", help="print the pages, write nothing")
    arguments = parser.parse_args()
    if unknown := set(arguments.pages) - PAGES.keys():
        parser.error(f"unknown page {min(unknown)}; choose from {', '.join(PAGES)}")
    for variable in [name for name in os.environ if name.startswith("RAFTQ_")]:
        del os.environ[variable]
    status = 0
    for name in arguments.pages or PAGES:
        path = ROOT / PAGES[name]
        current = path.read_text(encoding="utf-8")
        wanted = import_module(f"reference.{name}").render(current)
        if arguments.print:
            sys.stdout.write(wanted)
        elif not arguments.check:
            path.write_text(wanted, encoding="utf-8")
        elif current != wanted:
            old, new = current.splitlines(keepends=True), wanted.splitlines(keepends=True)
            sys.stderr.writelines(difflib.unified_diff(old, new, PAGES[name], "generated"))
            sys.stderr.write(f"{PAGES[name]} is out of date: run tools/generate-reference\n")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
