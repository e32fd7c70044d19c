"""Moves a part of a federated queue to another cluster.

- `exact`: moves it with its offsets and delivery state. `ending` commits or aborts such a move, and `stalled`
  finishes one whose client has died.
- `republishing`: moves it by publishing its messages again, where an exact move is impossible. `checks` first
  finds what that would lose, and `copy_options` follows changes of the source's options.
- `direct_messages`: finds messages that were sent to an unfinished copy, so that they are kept.
- `missing`: corrects a layout whose part has moved or was deleted without the registry's knowledge.
- `orphans`: keeps or deletes a copy whose source is lost.
- `reopening`: puts a source back into service after its move has ended without it.
"""
