"""Extra safety checks that can make ``migrate`` refuse to run."""
