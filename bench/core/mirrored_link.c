// A link that only delays, as a network card that moves the bytes by itself. Its functions stand in
// for MPI_Isend, MPI_Irecv and MPI_Test. All nodes mirror this one, so a rank's k-th receive ends
// when its own k-th send would. No byte moves.
#include <stdint.h>
#include <time.h>

enum { kWindow = 1 << 16, kEagerBytes = 16 << 10 };

double byte_s, latency_s;
// If set, a long message starts only when it is polled after its handshake, as in most MPIs.
int needs_polls;

static struct Message {
    double sent, expected, arrives;
    int bytes;
} messages[kWindow];
static long sends, receives, started;
static double busy_until;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
}

static double later(double a, double b) { return a > b ? a : b; }

// Put the messages on the wire that have both their send and their receive.
static void start_messages(double time) {
    for (; started < sends && started < receives; ++started) {
        struct Message* const message = &messages[started % kWindow];
        double begin = message->sent;
        if (message->bytes > kEagerBytes) {
            begin = later(message->sent + latency_s, message->expected);
            if (begin > time) return;
            if (needs_polls) begin = time;
        }
        busy_until = later(busy_until, begin) + message->bytes * byte_s;
        message->arrives = busy_until + latency_s;
    }
}

int link_send(void* data, int bytes, void* type, int peer, int tag, void* comm, intptr_t* request) {
    messages[sends % kWindow].sent = now();
    messages[sends % kWindow].bytes = bytes;
    *request = sends++;
    return 0;
}

int link_receive(void* data, int bytes, void* type, int peer, int tag, void* comm,
                 intptr_t* request) {
    messages[receives % kWindow].expected = now();
    *request = receives++;
    return 0;
}

int link_test(const intptr_t* request, int* is_complete, void* status) {
    const double time = now();
    start_messages(time);
    *is_complete = *request < started && messages[*request % kWindow].arrives <= time;
    return 0;
}
