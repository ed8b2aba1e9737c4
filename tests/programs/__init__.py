"""Generated programs that are killed and continued, to check that a run takes only one way."""
