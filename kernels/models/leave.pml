/* No rank writes into an array whose call has ended, and a call succeeds only with all ranks' work
   (node.cpp: protect_array).
   Any rank may leave at either barrier, and may pause anywhere for longer than the others wait.
   -DATTACH: by cross-memory attach, else in symmetric arrays.
   -DTREE: rank 0 leads rank 1, and rank 2 is the root.
   -DNO_CHECK and -DNO_CUT_OFF each leave out a part of the protocol, and must fail. */
#define P 3
#define ALL_REACHED(epoch) (arrivals[0] >= epoch && arrivals[1] >= epoch && arrivals[2] >= epoch)
#define QUIET(r) (arrivals[r] == 2 || has_left[r])
#define LEFT_BY(r, epoch) (has_left[r] && arrivals[r] <= epoch)
byte arrivals[P], reported[P], released, writes[P];
bool has_left[P], anyone_left, reused[P], unshared[P], length[P];

inline pass(epoch) {
  arrivals[me] = epoch;
#ifdef TREE
  if :: me == 1 :: me == 0 && reported[1] >= epoch :: me == 2 && reported[0] >= epoch :: goto leave fi;
  reported[me] = epoch;
  if
  :: me == 2
  :: me == 0 && reported[2] >= epoch -> released = epoch
  :: me == 1 && released >= epoch
  :: goto leave
  fi;
#else
  if :: ALL_REACHED(epoch) :: goto leave fi;
#endif
#ifndef NO_CHECK
  if
  :: anyone_left && (LEFT_BY(0, epoch) || LEFT_BY(1, epoch) || LEFT_BY(2, epoch)) -> goto leave
  :: else
  fi
#endif
}

inline write(other) {
#ifdef ATTACH
  length[me] = 1;
  if
  :: anyone_left
  :: else ->  /* the system call */
     atomic { if :: length[me] -> assert(!reused[other]); writes[other]++ :: else fi }
  fi
#else
  atomic { assert(!reused[other] || unshared[other]); writes[other]++ }
#endif
}

active [P] proctype Rank() {
  byte me = _pid;
  pass(1);
  write((me + 1) % P);
  write((me + 2) % P);
  pass(2);
  assert(writes[me] == P - 1);
  goto finish;
leave:
  has_left[me] = 1;
  anyone_left = 1;
#ifndef NO_CUT_OFF
  if
  :: ALL_REACHED(1) ->
#ifdef ATTACH
     length[0] = 0; length[1] = 0; length[2] = 0
#else
     if :: QUIET(0) && QUIET(1) && QUIET(2) :: unshared[me] = 1 fi
#endif
  :: else
  fi;
#endif
finish:
  reused[me] = 1
}
