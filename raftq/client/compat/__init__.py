"""Compatibility: what the client has only for earlier releases.

- `pickles`: loads the values that earlier releases pickled.
- `older_nodes`: recognizes the nodes of earlier releases by the errors that they return.
"""
