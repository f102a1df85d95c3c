"""Named arrays of any library: their packing into buckets, the vote, and their state."""
