"""What a data migration mentions, and what its reverse writes."""
