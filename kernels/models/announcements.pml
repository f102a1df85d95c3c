/* With one barrier a call, two announcements a rank suffice, and one report and one verdict
   (node.cpp: run, open_tree).
   -DTREE: ranks 0 and 2 lead a domain of two ranks each, and rank 2 is the root.
   -DNO_TURNS has one announcement, and -DTREE -DNO_WAIT reads a sum too early. Both must fail. */
#define P 4
#ifdef NO_TURNS
#define MINE(rank) announced[rank]
#else
#define MINE(rank) announced[2 * rank + call % 2]
#endif
byte arrivals[P], announced[2 * P], message[P], reported[P], verdict, released;

inline meet_in_tree() {
  if
  :: _pid % 2 == 1 -> message[_pid] = call; reported[_pid] = call
  :: _pid == 0 -> reported[1] >= call; message[0] = message[1]; reported[0] = call
  :: _pid == 2 ->
     reported[3] >= call;
#ifndef NO_WAIT
     reported[0] >= call;
#endif
     assert(message[0] == call && message[3] == call);
     message[2] = call;
     reported[2] = call
  fi;
  if
  :: _pid == 1 -> released >= call; assert(verdict == call)
  :: _pid == 0 -> reported[2] >= call; verdict = message[2]; released = call; assert(verdict == call)
  :: _pid >= 2 -> reported[2] >= call; assert(message[2] == call)
  fi
}

active [P] proctype Rank() {
  byte call;
  for (call : 1 .. 4) {
    MINE(_pid) = call;
    arrivals[_pid] = call;
#ifdef TREE
    meet_in_tree();
#else
    arrivals[0] >= call && arrivals[1] >= call && arrivals[2] >= call && arrivals[3] >= call;
#endif
    assert(MINE(0) == call && MINE(1) == call && MINE(2) == call && MINE(3) == call)
  }
}
