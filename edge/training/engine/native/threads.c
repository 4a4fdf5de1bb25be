/* Shares out tasks among threads. A step makes hundreds of short calls, so workers look for the next one for a moment
 * before they end. A caller waits only for workers that have joined it. */

#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <time.h>

#include "engine.h"

enum {
    WORTH_A_THREAD = 1 << 17, /* vector operations; starting a thread takes about as long */
    STACK_BYTES = 1 << 18,    /* the default of 8 MB would count against the trainer's memory limit */
    LINGER_US = 2000,         /* longer than Python takes between two calls */
};

typedef struct {
    Task *task;
    const void *job;
    size_t count, threads;
    float *scratch;
    atomic_size_t next, joined;
} Queue;

static _Atomic(Queue *) posted;
static atomic_size_t posts, workers, reading; /* `reading` counts the workers that may hold a pointer to a queue */

static void work_off(Queue *queue, size_t thread)
{
    for (size_t number; thread < queue->threads && (number = queue->next++) < queue->count;)
        queue->task(queue->job, number, queue->scratch + thread * SCRATCH);
}

static int64_t now_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void *serve(void *nothing)
{
    size_t seen = 0;
    for (int64_t busy_us = now_us(); seen != posts || now_us() - busy_us < LINGER_US; sched_yield())
        if (seen != posts) {
            seen = posts;
            reading++;
            Queue *queue = posted;
            if (queue != NULL)
                work_off(queue, ++queue->joined);
            reading--;
            busy_us = now_us();
        }
    workers--;
    return nothing;
}

static void forget_workers(void)
{
    posted = NULL;
    workers = reading = 0;
}

__attribute__((constructor)) static void prepare_for_forks(void)
{
    pthread_atfork(NULL, NULL, forget_workers);
}

/* If a worker cannot be started, the others do its share. */
static void start_workers(size_t count)
{
    pthread_attr_t attributes;
    if (workers >= count || pthread_attr_init(&attributes) != 0)
        return;
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    pthread_t thread;
    for (size_t running = workers; running < count; running++) {
        workers++;
        if (pthread_create(&thread, &attributes, serve, NULL) != 0)
            workers--;
    }
    pthread_attr_destroy(&attributes);
}

void in_parallel(Team team, Task *task, const void *job, size_t count, size_t work)
{
    const size_t threads = least(team.threads, 1 + least(count - 1, work / WORTH_A_THREAD));
    Queue queue = {task, job, count, threads, team.scratch + SHARED_SCRATCH, 0, 0}, *none = NULL;
    const bool is_shared = threads > 1 && atomic_compare_exchange_strong(&posted, &none, &queue);
    if (is_shared) {
        posts++;
        start_workers(threads - 1);
    }
    work_off(&queue, 0);
    if (is_shared)
        for (posted = NULL; reading > 0;)
            sched_yield();
}
