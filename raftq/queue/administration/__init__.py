"""Commands: `operations`, `owners`, `retention`, `tick`. Read-only views: `queries`, `backlog`, `unsettled`.

`compat` is the tick of feature levels 1 and 2.
"""
