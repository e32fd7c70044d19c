"""Takes a part of a federated queue off a cluster.

- `exact_move`: moves it, with all its state, to a cluster that has no part, and finishes a move whose client has died.
  `move_ending` commits or aborts such a move.
- `part_closing`: gives its keys to another part instead, and deletes it once it is consumed.
- `move_checks`: refuses either before anything has changed.
- `lost_parts`: corrects a layout whose part is gone, and decides about a move whose other side is lost.
- `legacy`: recognizes an unfinished move of an earlier release that publishes the messages again.
"""
