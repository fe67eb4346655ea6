"""What Syzygy says about a migration that it refuses."""
