"""Commands that span clusters: federations and mirrors."""
