/* No wake-up is lost (barrier.cpp: publish, wait_for), although an arrival has no fence and may
   wait in a store buffer. A sleep has no time limit here, so a lost wake-up is a deadlock.
   -DNO_FENCE leaves out the sleeper's membarrier, and must fail. */
bool buffered, arrived, has_sleeper, asleep;

inline drain() { arrived = arrived || buffered }

active proctype Arriving() {
  buffered = 1;
  /* futex_wake, a system call, comes after the store */
  if :: has_sleeper -> drain(); asleep = 0 :: else fi
}

active proctype StoreBuffer() { buffered -> drain() }

active proctype Waiting() {
  has_sleeper = 1;
#ifndef NO_FENCE
  drain();
#endif
  do
  :: arrived -> break
  :: atomic { !arrived -> asleep = 1 }; !asleep  /* futex_wait compares and sleeps in one step */
  od
}
