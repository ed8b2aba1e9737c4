"""What the stores for frameworks share: their connection, their values and their stored forms."""
