"""The parts of a reader (`consuming/reader.py`): its requests, its place in a partition, and duplicates."""
