"""Extra safety checks that can make ``migrate --pre-deploy`` refuse to run."""
