"""Logs, metrics and health checks. No decision of a node depends on them.

logs, repeats             structured logs, and a rate limit for repeated lines
histogram, certificates   metrics
dropped_lines             the metric of log lines that nobody was reading
admin_port                serves health checks and metrics over HTTP
"""
