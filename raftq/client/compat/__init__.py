"""Compatibility: what the client has only for earlier releases.

- `pickles`: loads the values that they pickled.
- `task_names`: two functions that they offered.
- `older_nodes`: recognizes their nodes by the errors that they return.
"""
