"""What all other folders build on: protocols, layouts, votes and pickles."""
