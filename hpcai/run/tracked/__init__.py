"""The state that a program gives to `Run.track`."""
