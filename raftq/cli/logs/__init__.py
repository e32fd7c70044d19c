"""Commands that read recorded logs: inspect, audit, export and replay."""
