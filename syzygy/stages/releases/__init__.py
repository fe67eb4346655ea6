"""What the rules know of the two releases that share the database."""
