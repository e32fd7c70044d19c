"""Finds the test files that a change can affect, for `tools/test --changed`.

- `changes` asks git which files changed.
- `mentions` reads what one file imports and names.
- `graph` resolves that to files, and follows it from the changed files to the tests.
- `plugin` makes pytest collect only those.

It reads the source and records nothing, so it works in a fresh checkout and sees child processes too.
"""
