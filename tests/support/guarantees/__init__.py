"""The table that gives each promise of docs/GUARANTEES.md a check, and a bug that the check catches.

page      the statements of the page
table     the entries in tests/guarantees/bugs, and the statements that they leave out
planting  runs a check in a copy of the tree that has the bug
"""
