"""Makes Spark's Python workers import the installed pyspark, if this folder is on their PYTHONPATH.

Spark puts a zip file of the same sources first. That has no bytecode, so each worker would compile
pyspark again, which takes a second.
"""

import sys

sys.path[:] = [each for each in sys.path if not each.endswith("pyspark.zip")]
