"""What sends SQL: the servers, the journal, and the rows."""
