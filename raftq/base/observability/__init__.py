"""Logs, metrics and health checks. No decision of a node depends on them.

logs                    structured logs, and a rate limit for repeated lines
histogram, collectors   metrics
admin_port              serves health checks and metrics over HTTP
"""
