/* hpcai.h: a solver's end of hpcai.coupling, for C99 and C++. It needs only MPI and POSIX.
 *
 *     MPI_Comm comm;                                       // use it instead of MPI_COMM_WORLD
 *     hpcai_solver *solver = hpcai_connect(&comm);
 *     hpcai_block cells = {.ndim = 1, .shape = {N}, .start = {first}, .count = {n}, .halo = {1}};
 *     hpcai_array(solver, "u", HPCAI_OBSERVATION, HPCAI_F64, u, cells);
 *     hpcai_array(solver, "f", HPCAI_ACTION, HPCAI_F64, f, cells);
 *     for (int command, seed; (command = hpcai_exchange(solver, reward, status, &seed)) != HPCAI_STOP;)
 *         command == HPCAI_RESET ? initialise(seed) : advance();
 *
 * An invalid argument prints a message and aborts the job. protocol.py describes the messages.
 */
#ifndef HPCAI_H
#define HPCAI_H

#include <fcntl.h>
#include <float.h>
#include <mpi.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/select.h>
#include <sys/stat.h>
#include <unistd.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

enum { HPCAI_OBSERVATION, HPCAI_ACTION };                                 /* roles of arrays */
enum { HPCAI_F32, HPCAI_F64, HPCAI_I32, HPCAI_I64 };                      /* their types */
enum { HPCAI_STOP, HPCAI_RESET, HPCAI_STEP };                             /* commands */
enum { HPCAI_RUNNING, HPCAI_TRUNCATED, HPCAI_TERMINATED, HPCAI_DIVERGED }; /* the status after a step */
enum { HPCAI_MAX_ARRAYS = 32, HPCAI_MAX_DIMS = 6, HPCAI_NAME_BYTES = 32 };

/* A rank's block of an array: `count` elements from index `start` of the whole `shape`, in each of `ndim` dims. In the rank's
 * memory the block has `halo` further elements on both sides of each dim, and the last dim is contiguous. */
typedef struct {
    int ndim, shape[HPCAI_MAX_DIMS], start[HPCAI_MAX_DIMS], count[HPCAI_MAX_DIMS], halo[HPCAI_MAX_DIMS];
} hpcai_block;

typedef struct hpcai_solver hpcai_solver;

/* Connect with the learner, and set *comm to the ranks of this rank's group. All solver ranks call it, after MPI_Init. */
static inline hpcai_solver *hpcai_connect(MPI_Comm *comm);

/* Declare this rank's block of an array, before the first exchange; `data` is the first element, halo included. All ranks
 * declare the same arrays in the same order. A later call with the same name moves the block to other memory. */
static inline void hpcai_array(hpcai_solver *solver, const char *name, int role, int type, void *data, hpcai_block block);

/* Send the observations, this rank's part of the reward, and the status; the first call sends only the declarations. Return the
 * next command: HPCAI_STEP with new values in the action arrays, HPCAI_RESET with *seed for a new episode, or HPCAI_STOP. */
static inline int hpcai_exchange(hpcai_solver *solver, double reward, int status, int *seed);

/* Return the number of this rank's group, as for the names of its files. */
static inline int hpcai_group(const hpcai_solver *solver);

/* The rest of this file is the implementation. */

enum { HPCAI_ATTACH = 3, HPCAI_QUIT = 4, HPCAI_GONE = 4, HPCAI_HELLO = 5 };
enum { HPCAI_VERSION = 1, HPCAI_TAG = 32600, HPCAI_HEADER_BYTES = 16 };
#define HPCAI_STREAMED_BYTES (1 << 17)

typedef struct {
    char name[HPCAI_NAME_BYTES];
    int64_t role, type, ndim, fortran, shape[HPCAI_MAX_DIMS], start[HPCAI_MAX_DIMS], count[HPCAI_MAX_DIMS];
} hpcai_declaration;

/* The address of a block's first element, and the bytes between neighbours in each dim. */
typedef struct {
    char *first;
    int64_t strides[HPCAI_MAX_DIMS];
} hpcai_view;

struct hpcai_solver {
    struct {
        int64_t status, pid, arrays;
        hpcai_declaration blocks[HPCAI_MAX_ARRAYS];
    } hello;
    hpcai_view own[HPCAI_MAX_ARRAYS], shared[HPCAI_MAX_ARRAYS]; /* in the solver's memory; in the file or a message */
    char *messages[2];                                          /* by role: the report and the command */
    int64_t message_bytes[2];
    double limit;
    MPI_Comm link, peers;                                       /* with the learner; among the group's ranks */
    int group, rank, spawned, survives, greeted, stopped;
};

static inline void hpcai_fail(const char *name, const char *message) {
    struct timeval pause = {0, 200000}; /* launchers drop output that they have not read */
    fprintf(stderr, "hpcai: %s: %s\n", name, message);
    fflush(NULL);
    select(0, NULL, NULL, NULL, &pause);
    MPI_Abort(MPI_COMM_WORLD, 2);
    _exit(2);
}

static inline void *hpcai_allocate(int64_t bytes) {
    void *memory = calloc((size_t)bytes, 1);
    if (!memory) hpcai_fail("calloc", "out of memory");
    return memory;
}

/* End this process without MPI_Finalize, which would wait for ranks that have failed. */
static inline void hpcai_quit(int code) {
    fflush(NULL);
    _exit(code);
}

/* The error handler of the group's communicator if the job survives failures: the learner replaces the whole group. */
static inline void hpcai_group_failed(MPI_Comm *comm, int *error, ...) {
    char text[MPI_MAX_ERROR_STRING];
    int length;
    (void)comm;
    MPI_Error_string(*error, text, &length);
    if (!strstr(text, "PROC_FAILED") && !strstr(text, "REVOKED")) fprintf(stderr, "hpcai: a solver rank ends: %s\n", text);
    hpcai_quit(0);
}

/* Yield the core in the first 5 ms of a wait; then sleep for a 64th of the time so far, 2 ms at most. */
static inline void hpcai_pause(double waited) {
    struct timeval pause = {0, waited < 0.128 ? (long)(waited * 1e6 / 64) : 2000};
    if (waited < 0.005) sched_yield();
    else select(0, NULL, NULL, NULL, &pause);
}

/* Send a message to the learner and receive the answer; return its command. */
static inline int hpcai_ask(hpcai_solver *solver, void *sent, int64_t sent_bytes, void *received, int64_t received_bytes) {
    MPI_Request requests[2];
    double began = MPI_Wtime();
    int64_t command;
    int failed = MPI_Isend(sent, (int)sent_bytes, MPI_BYTE, 0, HPCAI_TAG, solver->link, &requests[0]) ||
                 MPI_Irecv(received, (int)received_bytes, MPI_BYTE, 0, HPCAI_TAG, solver->link, &requests[1]);
    for (int i = 0; i < 2; i++)
        for (int done = 0; !failed && !(failed = MPI_Test(&requests[i], &done, MPI_STATUS_IGNORE)) && !done;)
            hpcai_pause(MPI_Wtime() - began);
    if (failed) {
        if (solver->rank == 0) fprintf(stderr, "hpcai: solver group %d ends, since its learner has died\n", solver->group);
        sleep(1); /* the launcher drops the output of other ranks at the first exit */
        hpcai_quit(1);
    }
    memcpy(&command, received, sizeof command);
    if (command == HPCAI_QUIT) hpcai_quit(0);
    return (int)command;
}

/* MPI_Finalize calls this first. It tells the learner if this rank ends before a STOP. If the job survives failures, the process
 * exits here, since the rest of Open MPI's MPI_Finalize sometimes hangs after a failure (open-mpi/ompi#11404). */
static inline int hpcai_leave(MPI_Comm self, int key, void *attribute, void *extra) {
    hpcai_solver *solver = (hpcai_solver *)attribute;
    int64_t gone[2] = {HPCAI_GONE, 0};
    (void)self, (void)key, (void)extra;
    if (!solver->stopped) MPI_Send(gone, sizeof gone, MPI_BYTE, 0, HPCAI_TAG, solver->link);
    if (solver->survives && solver->stopped) MPI_Barrier(solver->peers); /* peers would take this rank's end for a failure */
    solver->stopped = 1;
    if (solver->survives) exit(0);
    free(solver->messages[0]);
    free(solver->messages[1]);
    free(solver);
    return MPI_SUCCESS;
}

static hpcai_solver *hpcai_surviving;

/* If the job survives failures, exit(1) or ERROR STOP must end only this group. mpirun would end the job at that code. */
static inline void hpcai_exits(void) {
    if (!hpcai_surviving->stopped) hpcai_quit(0);
}

/* Wait for the learner's invitation on `source`. Return it, and set its length and its sender. */
static inline int64_t *hpcai_invitation(MPI_Comm source, int *length, int *learner) {
    const char *variable = getenv("HPCAI_TIMEOUT_S");
    double began = MPI_Wtime(), limit = variable && atof(variable) > 0 ? atof(variable) : 300;
    int64_t *invitation;
    MPI_Status status;
    MPI_Errhandler handler;
    MPI_Comm_get_errhandler(source, &handler);
    MPI_Comm_set_errhandler(source, MPI_ERRORS_RETURN);
    for (int arrived = 0; !arrived; hpcai_pause(MPI_Wtime() - began)) {
        if (MPI_Iprobe(MPI_ANY_SOURCE, HPCAI_TAG, source, &arrived, &status)) {
            fprintf(stderr, "hpcai: hpcai_connect: a rank of the job died before the learner had made a channel\n");
            sleep(1);
            hpcai_quit(1);
        }
        if (!arrived && MPI_Wtime() - began > limit)
            hpcai_fail("hpcai_connect", "no learner has made a channel within $HPCAI_TIMEOUT_S (default 300 s); start the job as "
                                        "mpirun -n 1 python learner.py : -n 4 ./solver");
    }
    MPI_Comm_set_errhandler(source, handler);
    MPI_Errhandler_free(&handler);
    MPI_Get_count(&status, MPI_BYTE, length);
    invitation = (int64_t *)hpcai_allocate(*length + 24);
    MPI_Recv(invitation, *length, MPI_BYTE, *learner = status.MPI_SOURCE, HPCAI_TAG, source, MPI_STATUS_IGNORE);
    *length /= 8;
    return invitation;
}

/* Return a communicator of these ranks of MPI_COMM_WORLD. Only they call. */
static inline MPI_Comm hpcai_communicator(const int *ranks, int count, int tag) {
    MPI_Group all, group;
    MPI_Comm comm;
    MPI_Comm_group(MPI_COMM_WORLD, &all);
    MPI_Group_incl(all, count, ranks, &group);
    MPI_Comm_create_group(MPI_COMM_WORLD, group, tag, &comm);
    MPI_Group_free(&group);
    MPI_Group_free(&all);
    return comm;
}

static inline hpcai_solver *hpcai_connect(MPI_Comm *comm) {
    hpcai_solver *solver;
    int64_t *invitation, version = HPCAI_VERSION;
    int started, size, length, learner, key;
    MPI_Initialized(&started);
    if (!started) {
        fprintf(stderr, "hpcai: hpcai_connect: expected a call of MPI_Init first\n");
        exit(2);
    }
    solver = (hpcai_solver *)hpcai_allocate(sizeof *solver);
    MPI_Comm_get_parent(&solver->link);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    solver->spawned = solver->link != MPI_COMM_NULL;
    if (!solver->spawned && size == 1)
        hpcai_fail("hpcai_connect", "expected a learner in the job, got a job of one rank; start it as mpirun -n 1 python "
                                    "learner.py : -n 4 ./solver, and compile with the mpicc that belongs to this mpirun");
    invitation = hpcai_invitation(solver->spawned ? solver->link : MPI_COMM_WORLD, &length, &learner);
    if (invitation[0] == 0) { /* the learner ends with an error; other ranks need a moment to learn that too */
        sleep(1);
        hpcai_quit(0);
    }
    if (invitation[0] != version) hpcai_fail("hpcai_connect", "the learner has another protocol; compile with its hpcai.h");
    solver->group = (int)invitation[1], solver->survives = (int)invitation[2];
    *comm = MPI_COMM_WORLD;
    if (!solver->spawned) {
        int *members = (int *)hpcai_allocate(length * (int64_t)sizeof(int));
        members[0] = learner;
        for (int i = 3; i < length; i++) members[i - 2] = (int)invitation[i];
        MPI_Send(&version, sizeof version, MPI_BYTE, learner, HPCAI_TAG, MPI_COMM_WORLD);
        *comm = hpcai_communicator(members + 1, length - 3, HPCAI_TAG + 2);
        solver->link = hpcai_communicator(members, length - 2, HPCAI_TAG + 1);
        free(members);
    }
    free(invitation);
    MPI_Comm_rank(*comm, &solver->rank);
    MPI_Comm_set_errhandler(solver->link, MPI_ERRORS_RETURN);
    if (solver->survives) {
        MPI_Errhandler handler;
        MPI_Comm_dup(*comm, &solver->peers);
        MPI_Comm_set_errhandler(solver->peers, MPI_ERRORS_RETURN);
        MPI_Comm_create_errhandler(hpcai_group_failed, &handler);
        MPI_Comm_set_errhandler(*comm, handler);
        MPI_Errhandler_free(&handler);
        hpcai_surviving = solver;
        atexit(hpcai_exits);
    }
    MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, hpcai_leave, &key, NULL);
    MPI_Comm_set_attr(MPI_COMM_SELF, key, solver);
    return solver;
}

static inline int hpcai_group(const hpcai_solver *solver) { return solver->group; }

static inline int64_t hpcai_type_bytes(int64_t type) { return type == HPCAI_F32 || type == HPCAI_I32 ? 4 : 8; }

/* Return the view of the block at `start` (NULL: at 0) in a contiguous array of these extents. */
static inline hpcai_view hpcai_view_of(char *array, const hpcai_declaration *block, const int64_t *extents,
                                       const int64_t *start) {
    hpcai_view view = {array, {0}};
    int64_t stride = hpcai_type_bytes(block->type);
    for (int64_t dim = block->ndim - 1; dim >= 0; stride *= extents[dim--]) {
        view.strides[dim] = stride;
        if (array && start) view.first += start[dim] * stride;
    }
    return view;
}

static inline int64_t hpcai_block_bytes(const hpcai_declaration *block) {
    int64_t bytes = hpcai_type_bytes(block->type);
    for (int dim = 0; dim < block->ndim; dim++) bytes *= block->count[dim];
    return bytes;
}

static inline void hpcai_declare(hpcai_solver *solver, const char *name, int role, int type, void *data, const hpcai_block *block,
                                 int fortran) {
    hpcai_declaration declared;
    int64_t extents[HPCAI_MAX_DIMS], halo[HPCAI_MAX_DIMS], index = 0;
    if (!name || !*name || strlen(name) >= HPCAI_NAME_BYTES) hpcai_fail("hpcai_array", "expected a name of 1 to 31 bytes");
    if (role != HPCAI_OBSERVATION && role != HPCAI_ACTION) hpcai_fail(name, "expected HPCAI_OBSERVATION or HPCAI_ACTION");
    if (type < HPCAI_F32 || type > HPCAI_I64) hpcai_fail(name, "expected HPCAI_F32, HPCAI_F64, HPCAI_I32 or HPCAI_I64");
    if (block->ndim < 1 || block->ndim > HPCAI_MAX_DIMS) hpcai_fail(name, "expected an array of 1 to 6 dims");
    memset(&declared, 0, sizeof declared);
    strcpy(declared.name, name);
    declared.role = role, declared.type = type, declared.ndim = block->ndim, declared.fortran = fortran;
    for (int dim = 0; dim < block->ndim; dim++) {
        declared.shape[dim] = block->shape[dim], declared.start[dim] = block->start[dim], declared.count[dim] = block->count[dim];
        halo[dim] = block->halo[dim], extents[dim] = declared.count[dim] + 2 * halo[dim];
        if (block->shape[dim] < 1 || block->start[dim] < 0 || block->count[dim] < 0 || halo[dim] < 0 ||
            declared.start[dim] + declared.count[dim] > declared.shape[dim]) {
            char message[200];
            snprintf(message, sizeof message, "expected a block within %d elements of dim %d, got %d from %d with a halo of %d",
                     block->shape[dim], fortran ? block->ndim - dim : dim, block->count[dim], block->start[dim] + fortran,
                     block->halo[dim]);
            hpcai_fail(name, message);
        }
    }
    if (!data && hpcai_block_bytes(&declared)) hpcai_fail(name, "expected the address of a contiguous array, got none");
    while (index < solver->hello.arrays && strcmp(solver->hello.blocks[index].name, name)) index++;
    if (index == solver->hello.arrays) {
        if (solver->greeted || index == HPCAI_MAX_ARRAYS)
            hpcai_fail(name, "expected at most 32 arrays, all declared before the first exchange");
        solver->hello.blocks[solver->hello.arrays++] = declared;
    } else if (memcmp(&solver->hello.blocks[index], &declared, sizeof declared)) {
        hpcai_fail(name, "expected the role, type, shape, start and count of its first declaration");
    }
    solver->own[index] = hpcai_view_of((char *)data, &declared, extents, halo);
}

static inline void hpcai_array(hpcai_solver *solver, const char *name, int role, int type, void *data, hpcai_block block) {
    hpcai_declare(solver, name, role, type, data, &block, 0);
}

/* Return whether any float of this type is NaN or beyond the limit. The test adds to the bits, so that such a float overflows
 * into its sign; unlike a comparison that also works with -ffast-math. */
static inline int hpcai_beyond(const char *floats, int64_t bytes, int64_t type, double limit) {
    const uint64_t signs = type == HPCAI_F32 ? 0x8000000080000000u : 0x8000000000000000u;
    const float narrow = limit < FLT_MAX ? (float)limit : FLT_MAX, pair[2] = {narrow, narrow};
    uint64_t bits, word, seen[8] = {0};
    int64_t at = 0;
    memcpy(&bits, type == HPCAI_F32 ? (const void *)pair : (const void *)&limit, 8);
    bits = ~signs - bits;
    for (; at + 64 <= bytes; at += 64)
#ifdef __GNUC__
#pragma GCC unroll 8
#endif
        for (int lane = 0; lane < 8; lane++) {
            memcpy(&word, floats + at + 8 * lane, 8);
            seen[lane] |= (word & ~signs) + bits;
        }
    for (; at < bytes; at += 8) {
        word = 0;
        memcpy(&word, floats + at, bytes - at < 8 ? 4 : 8);
        seen[0] |= (word & ~signs) + bits;
    }
    return ((seen[0] | seen[1] | seen[2] | seen[3] | seen[4] | seen[5] | seen[6] | seen[7]) & signs) != 0;
}

/* Copy past the caches. The learner's cache still has the last observation, and taking its lines back one by one can be
 * several times slower. */
static inline void hpcai_stream(char *to, const char *from, int64_t bytes) {
    int64_t at = 0;
#ifdef __SSE2__
    if (bytes >= 256) {
        memcpy(to, from, (size_t)(at = (int64_t)(-(uintptr_t)to % 16)));
        for (; at + 16 <= bytes; at += 16) _mm_stream_si128((__m128i *)(to + at), _mm_loadu_si128((const __m128i *)(from + at)));
    }
#endif
    memcpy(to + at, from + at, (size_t)(bytes - at));
}

/* Copy a block from dim `dim` on; return whether it is an observation with a float beyond the limit. Neighbouring rows that are
 * contiguous on both sides are copied in one piece. */
static inline int hpcai_copy(char *to, const int64_t *to_strides, const char *from, const int64_t *from_strides,
                             const hpcai_declaration *block, int dim, double limit) {
    int64_t row = hpcai_type_bytes(block->type);
    int beyond = 0;
    for (int inner = dim + 1; inner < block->ndim; inner++) row *= block->count[inner];
    if (to_strides[dim] == row && from_strides[dim] == row) {
        const int observed = block->role == HPCAI_OBSERVATION;
        if (observed && hpcai_block_bytes(block) >= HPCAI_STREAMED_BYTES) hpcai_stream(to, from, row * block->count[dim]);
        else memcpy(to, from, (size_t)(row * block->count[dim]));
        return observed && block->type <= HPCAI_F64 && hpcai_beyond(from, row * block->count[dim], block->type, limit);
    }
    for (int64_t i = 0; i < block->count[dim]; i++)
        beyond |= hpcai_copy(to + i * to_strides[dim], to_strides, from + i * from_strides[dim], from_strides, block, dim + 1,
                             limit);
    return beyond;
}

/* Copy the observations from the solver's memory, or the actions into it. Return whether an observation has diverged. */
static inline int hpcai_transfer(hpcai_solver *solver, int role) {
    int beyond = 0;
    for (int i = 0; i < solver->hello.arrays; i++) {
        const hpcai_view *to = role == HPCAI_ACTION ? &solver->own[i] : &solver->shared[i];
        const hpcai_view *from = role == HPCAI_ACTION ? &solver->shared[i] : &solver->own[i];
        if (solver->hello.blocks[i].role == role && solver->shared[i].first)
            beyond |= hpcai_copy(to->first, to->strides, from->first, from->strides, &solver->hello.blocks[i], 0, solver->limit);
    }
#ifdef __SSE2__
    _mm_sfence(); /* streamed bytes become visible before the report */
#endif
    return beyond;
}

typedef struct {
    int64_t command, pid, descriptor, inode, bytes, token;
    double limit;
    int64_t offsets[HPCAI_MAX_ARRAYS];
} hpcai_attach;

/* Return the bytes of the learner's file; NULL if this process does not see it, as on another node. */
static inline char *hpcai_map(const hpcai_attach *attach) {
    char path[64];
    struct stat file;
    void *memory;
    int descriptor;
    snprintf(path, sizeof path, "/proc/%d/fd/%d", (int)attach->pid, (int)attach->descriptor);
    if (stat(path, &file) || (int64_t)file.st_ino != attach->inode || file.st_size != attach->bytes) return NULL;
    if ((descriptor = open(path, O_RDWR)) < 0) return NULL;
    memory = mmap(NULL, (size_t)attach->bytes, PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
    close(descriptor);
    if (memory == MAP_FAILED) return NULL;
    if (*(int64_t *)memory == attach->token) return (char *)memory;
    munmap(memory, (size_t)attach->bytes);
    return NULL;
}

/* Declare the arrays, map the learner's file if possible, and return the first command. */
static inline int hpcai_greet(hpcai_solver *solver) {
    hpcai_attach attach;
    char *memory;
    int64_t answer[2] = {HPCAI_RUNNING, 0};
    solver->hello.status = HPCAI_HELLO, solver->hello.pid = getpid(), solver->greeted = 1;
    if (hpcai_ask(solver, &solver->hello, sizeof solver->hello, &attach, sizeof attach) == HPCAI_STOP) return HPCAI_STOP;
    solver->limit = attach.limit;
    answer[1] = (memory = hpcai_map(&attach)) != NULL;
    for (int role = 0; role < 2; role++) {
        int64_t bytes = HPCAI_HEADER_BYTES, end = HPCAI_HEADER_BYTES;
        for (int i = 0; i < solver->hello.arrays; i++)
            if (!memory && solver->hello.blocks[i].role == role && attach.offsets[i] >= 0)
                bytes += hpcai_block_bytes(&solver->hello.blocks[i]);
        solver->messages[role] = (char *)hpcai_allocate(solver->message_bytes[role] = bytes);
        for (int i = 0; i < solver->hello.arrays; i++) {
            const hpcai_declaration *block = &solver->hello.blocks[i];
            if (block->role != role || attach.offsets[i] < 0) continue;
            solver->shared[i] = memory ? hpcai_view_of(memory + attach.offsets[i], block, block->shape, block->start)
                                       : hpcai_view_of(solver->messages[role] + end, block, block->count, NULL);
            end += hpcai_block_bytes(block);
        }
    }
    return hpcai_ask(solver, answer, sizeof answer, solver->messages[HPCAI_ACTION], solver->message_bytes[HPCAI_ACTION]);
}

static inline int hpcai_exchange(hpcai_solver *solver, double reward, int status, int *seed) {
    int64_t number = status;
    int command;
    if (status < HPCAI_RUNNING || status > HPCAI_DIVERGED)
        hpcai_fail("hpcai_exchange", "expected HPCAI_RUNNING, HPCAI_TRUNCATED, HPCAI_TERMINATED or HPCAI_DIVERGED");
    if (solver->stopped) return HPCAI_STOP;
    if (solver->greeted) {
        char *report = solver->messages[HPCAI_OBSERVATION];
        if (hpcai_transfer(solver, HPCAI_OBSERVATION)) number = HPCAI_DIVERGED;
        memcpy(report, &number, 8);
        memcpy(report + 8, &reward, 8);
        command = hpcai_ask(solver, report, solver->message_bytes[HPCAI_OBSERVATION], solver->messages[HPCAI_ACTION],
                            solver->message_bytes[HPCAI_ACTION]);
    } else {
        command = hpcai_greet(solver);
    }
    if (command == HPCAI_STEP) hpcai_transfer(solver, HPCAI_ACTION);
    if (command == HPCAI_RESET && seed) {
        memcpy(&number, solver->messages[HPCAI_ACTION] + 8, 8);
        *seed = (int)number;
    }
    if (command == HPCAI_STOP) {
        int64_t answer[2] = {HPCAI_RUNNING, 0};
        MPI_Send(answer, sizeof answer, MPI_BYTE, 0, HPCAI_TAG, solver->link);
        solver->stopped = 1;
        if (!solver->survives) solver->spawned ? MPI_Comm_disconnect(&solver->link) : MPI_Comm_free(&solver->link);
    }
    return command;
}

#ifdef HPCAI_FORTRAN /* the functions that hpcai.f90 calls */
hpcai_solver *hpcai_fortran_connect(int *comm, int *group) {
    MPI_Comm ranks;
    hpcai_solver *solver = hpcai_connect(&ranks);
    *comm = (int)MPI_Comm_c2f(ranks), *group = solver->group;
    return solver;
}

void hpcai_fortran_array(hpcai_solver *solver, const char *name, int role, int type, void *data, const hpcai_block *block) {
    hpcai_declare(solver, name, role, type, data, block, 1);
}

int hpcai_fortran_exchange(hpcai_solver *solver, double reward, int status, int *seed) {
    return hpcai_exchange(solver, reward, status, seed);
}

void hpcai_fortran_fail(const char *name, const char *message) { hpcai_fail(name, message); }
#endif

#endif
