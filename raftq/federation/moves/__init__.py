"""Takes a part of a federated queue off a cluster.

- `exact`: moves it, with all its state, to a cluster that has no part. `ending` commits or aborts such a move, and
  `stalled` finishes one whose client has died.
- `closing`: gives its keys to another part instead, and deletes it once it is consumed.
- `checks`: refuses either before anything has changed.
- `missing`: corrects a layout whose part has moved or was deleted without the registry's knowledge.
- `orphans`: decides about the source or the copy of a move whose other side is lost.
- `legacy`: recognizes an unfinished move of an earlier release that publishes the messages again.
"""
