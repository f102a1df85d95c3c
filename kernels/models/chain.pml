/* In the chain a rank reads its neighbor's symmetric array, and nobody stops it if that neighbor
   leaves and reuses the array. Still no call succeeds with such values, since a barrier follows the
   last read (chain.cpp: run). -DNO_BARRIER leaves that barrier out, and must fail. */
#define P 3
#define ALL_REACHED(epoch) (arrivals[0] >= epoch && arrivals[1] >= epoch && arrivals[2] >= epoch)
#define LEFT_BY(r, epoch) (has_left[r] && arrivals[r] <= epoch)
byte arrivals[P];
bool has_left[P], reused[P], is_wrong;

inline pass(epoch) {
  arrivals[_pid] = epoch;
  if :: ALL_REACHED(epoch) :: goto leave fi;
  if :: LEFT_BY(0, epoch) || LEFT_BY(1, epoch) || LEFT_BY(2, epoch) -> goto leave :: else fi
}

active [P] proctype Rank() {
  pass(1);
  is_wrong = is_wrong || reused[(_pid + 1) % P];  /* a fold, which all ranks get */
#ifndef NO_BARRIER
  pass(2);
#endif
  assert(!is_wrong);
  goto finish;
leave:
  has_left[_pid] = 1;
finish:
  reused[_pid] = 1
}
