"""Another name of `raftq.spark.connection`, for programs that were written against release 0.5.0 or earlier."""

import sys

from raftq.spark import connection

sys.modules[__name__] = connection
