"""What `make proto` writes and users never import: the blocking twins, and the messages among nodes."""
