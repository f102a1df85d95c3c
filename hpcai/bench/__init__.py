"""The command that compares hpcai with the site's MPI on the user's own allocation."""
