"""The parts that work without MPI: launchers, hosts, cores, and the search for an MPI library."""
