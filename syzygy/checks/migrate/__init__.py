"""The checks that ``migrate`` runs before changing anything, one module per stage."""
