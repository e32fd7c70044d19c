"""What the commands share: options, output, progress, connecting and reading secrets."""
