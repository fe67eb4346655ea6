"""Additional problems that can make ``migrate`` refuse to run a schedule."""
