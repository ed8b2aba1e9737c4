"""Tests of the console: `make test-console`."""
