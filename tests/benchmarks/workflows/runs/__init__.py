"""One workflow of three small steps on each system. The programs take a role and an address as their arguments."""
