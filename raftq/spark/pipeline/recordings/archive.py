"""Another name of `export_files`, for programs that were written against release 0.5.0 or earlier."""

import sys

from raftq.spark.pipeline.recordings import export_files

sys.modules[__name__] = export_files
