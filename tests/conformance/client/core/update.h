/* An update without a receipt yet, in memory and as a saved record (BF-023 to BF-026, BF-101). */
#pragma once
#include "board.h"

#ifndef CHUNK_BYTES
#define CHUNK_BYTES 4096 /* a chunk is copied in memory while it is sent */
#endif

struct update {
    struct span record; /* empty if there is none */
    struct value manifest[KEYS];
    struct span shard, payload;
    uint8_t missing[2048]; /* chunks that were asked for */
    size_t next;           /* the first that may be missing */
    bool announced;
};

/* Pack the record: manifest, shard, payload. */
bool update_write(struct writer *writer, const struct value manifest[KEYS], struct span shard, struct span payload);

/* Take ownership of an allocated record. If it is damaged, free it and return false. */
bool update_take(struct update *update, struct span record);
void update_drop(struct update *update);

size_t update_chunks(const struct update *update);

/* Note the chunks that a bitmap names; false if it does not belong to this update (BF-032). */
bool update_need(struct update *update, struct span bitmap);
void update_need_all(struct update *update);

/* The next missing chunk, which counts as sent; false if none is missing. */
bool update_next(struct update *update, size_t *number, struct span *chunk);
