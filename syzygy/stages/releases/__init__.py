"""What the rules know about the two releases that share a database in a rollout."""
