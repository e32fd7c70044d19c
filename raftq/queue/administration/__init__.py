"""Commands: `operations`, `owners`, `retention`, `cleanup`, `tick`. Read-only views: `queries`, `backlog`, `leftovers`, `skipped`, `unsettled`, `withholding`.

`folding` and `idle_state` drop records that are no longer needed. `compat` is the tick of feature levels 1 and 2.
"""
