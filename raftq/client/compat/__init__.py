"""Compatibility: what the client has only for earlier releases.

- `moved`: their import paths and pickles.
- `older_nodes`: recognizes their nodes by the errors that they return.
"""
