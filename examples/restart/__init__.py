"""The program of the README is killed and continues: `make demo`."""
