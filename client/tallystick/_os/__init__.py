"""What depends on the operating system: syncs, locks, permissions of files, and forks. Nodes use it too."""
