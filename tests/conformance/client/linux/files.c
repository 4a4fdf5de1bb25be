/* Records are files that are written atomically. Features are memory-mapped files. */
#define _POSIX_C_SOURCE 200809L
#include <fcntl.h>
#include <sodium.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "linux.h"

static double seconds(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

double board_uptime_s(void) { return seconds(CLOCK_MONOTONIC); }

int64_t board_time_ms(void) { return (int64_t)(1000 * seconds(CLOCK_REALTIME)); }

/* The line may contain untrusted text, so filter out terminal control characters. */
void board_log(const char *format, ...) {
    char line[1024];
    va_list values;
    va_start(values, format);
    vsnprintf(line, sizeof line, format, values);
    va_end(values);
    for (uint8_t *at = (uint8_t *)line; *at; at++) {
        bool is_control = *at < 0x20 || *at == 0x7f || (*at == 0xc2 && at[1] >= 0x80 && at[1] < 0xa0);
        if (is_control) *at = '?';
    }
    fprintf(stderr, "%s\n", line);
}

bool file_exists(const char *name) { return access(name, F_OK) == 0; }

static bool write_all(int file, struct span data) {
    while (data.size) {
        ssize_t written = write(file, data.at, data.size);
        if (written < 0) return false;
        data.at += written;
        data.size -= (size_t)written;
    }
    return fsync(file) == 0;
}

bool board_save(const char *name, struct span data) {
    bool saved = true;
    if (data.size) {
        char draft[64];
        snprintf(draft, sizeof draft, "%s.new", name);
        int file = open(draft, O_WRONLY | O_CREAT | O_TRUNC, 0600);
        saved = file >= 0 && write_all(file, data);
        if (file >= 0) close(file);
        saved = saved && rename(draft, name) == 0;
    } else {
        unlink(name);
    }
    int folder = open(".", O_RDONLY | O_DIRECTORY);
    if (folder >= 0) fsync(folder), close(folder);
    if (!saved) board_log("%s could not be saved", name);
    return saved;
}

struct span board_load(const char *name) {
    struct stat about;
    struct span data = {0};
    int file = open(name, O_RDONLY);
    if (file >= 0 && fstat(file, &about) == 0 && about.st_size > 0) {
        uint8_t *memory = malloc((size_t)about.st_size);
        if (memory && read(file, memory, (size_t)about.st_size) == about.st_size)
            data = (struct span){memory, (size_t)about.st_size};
        else free(memory);
    }
    if (file >= 0) close(file);
    return data;
}

bool board_features(const uint8_t digest[32], struct span *rows) {
    static struct span shown;
    char name[sizeof "features/" + 64] = "features/";
    struct stat about;
    sodium_bin2hex(name + strlen(name), 65, digest, 32);
    int file = open(name, O_RDONLY);
    if (file < 0) return false;
    if (shown.size) munmap((void *)shown.at, shown.size);
    shown = (struct span){0};
    if (fstat(file, &about) == 0 && about.st_size > 0) {
        void *memory = mmap(NULL, (size_t)about.st_size, PROT_READ, MAP_PRIVATE, file, 0);
        if (memory != MAP_FAILED) shown = (struct span){memory, (size_t)about.st_size};
    }
    close(file);
    *rows = shown;
    return shown.size > 0;
}
