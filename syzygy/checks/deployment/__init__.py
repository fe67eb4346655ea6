"""The checks that ``migrate`` gives its executor, in each of the two stages."""
