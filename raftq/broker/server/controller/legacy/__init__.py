"""What the controllers do for metadata that was stored below feature level 3."""
