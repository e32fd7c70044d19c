"""Another name of `raftq.spark.client`, for programs that were written against release 0.5.0 or earlier."""

import sys

from raftq.spark import client

sys.modules[__name__] = client
