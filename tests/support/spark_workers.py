"""What makes the Python workers of a local Spark start faster."""

from pathlib import Path

SITE = Path(__file__).with_name("spark_site")
"""The folder for their PYTHONPATH."""

SETTINGS = {"spark.executorEnv.PYTHONPATH": str(SITE)}
