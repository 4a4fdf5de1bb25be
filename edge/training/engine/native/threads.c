/* Shares out tasks among threads that live for one call, so that nothing is left over after a fork or an error. */

#include <pthread.h>
#include <stdatomic.h>

#include "engine.h"

enum {
    WORTH_A_THREAD = 1 << 18, /* vector operations; starting a thread takes about as long as half of them */
    STACK_BYTES = 1 << 18,    /* the default of 8 MB would count against the trainer's memory limit */
};

typedef struct {
    Task *task;
    const void *job;
    size_t count;
    atomic_size_t next;
} Queue;

typedef struct {
    Queue *queue;
    float *scratch;
    pthread_t thread;
} Worker;

static void *work_off(void *of)
{
    const Worker *worker = of;
    Queue *queue = worker->queue;
    for (size_t number; (number = atomic_fetch_add(&queue->next, 1)) < queue->count;)
        queue->task(queue->job, number, worker->scratch);
    return NULL;
}

void in_parallel(Team team, Task *task, const void *job, size_t count, size_t work)
{
    Queue queue = {task, job, count, 0};
    Worker workers[MOST_THREADS];
    size_t wanted = least(least(team.threads, count), 1 + work / WORTH_A_THREAD), started = 1;
    workers[0] = (Worker){.queue = &queue, .scratch = team.scratch + SHARED_SCRATCH};
    pthread_attr_t attributes;
    if (wanted > 1 && pthread_attr_init(&attributes) == 0) {
        pthread_attr_setstacksize(&attributes, STACK_BYTES);
        for (; started < wanted; started++) {
            workers[started] = (Worker){.queue = &queue, .scratch = workers[0].scratch + started * SCRATCH};
            if (pthread_create(&workers[started].thread, &attributes, work_off, &workers[started]) != 0)
                break; /* the others do its share */
        }
        pthread_attr_destroy(&attributes);
    }
    work_off(&workers[0]);
    while (--started > 0)
        pthread_join(workers[started].thread, NULL);
}
