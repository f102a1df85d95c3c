/* With one barrier a call, two announcements a rank suffice, and one release (node.cpp: run).
   -DGATHERS: rank 0 reads for all. -DNO_TURNS has one announcement, and must fail. */
#define P 3
#ifdef NO_TURNS
#define MINE(rank) announced[rank]
#else
#define MINE(rank) announced[2 * rank + call % 2]
#endif
byte arrivals[P], announced[2 * P], result, released;

inline read_all() {
  arrivals[0] >= call && arrivals[1] >= call && arrivals[2] >= call;
  assert(MINE(0) == call && MINE(1) == call && MINE(2) == call)
}

active [P] proctype Rank() {
  byte call;
  for (call : 1 .. 5) {
    MINE(_pid) = call;
    arrivals[_pid] = call;
#ifdef GATHERS
    if :: _pid == 0 -> read_all(); result = call; released = call :: else -> released >= call fi;
    assert(result == call)
#else
    read_all()
#endif
  }
}
