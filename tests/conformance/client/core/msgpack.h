/* msgpack, as far as the protocol uses it. Nothing is allocated: text and bytes stay where they were received. */
#pragma once
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct span {
    const uint8_t *at;
    size_t size;
};

enum kind { NIL, FLAG, INTEGER, LARGE, NUMBER, TEXT, BYTES, LIST, MAP };

/* One value, or the header of a list or map, whose items follow. LARGE is an integer above 2^63 - 1. */
struct item {
    enum kind kind;
    int64_t integer;
    double number;
    struct span bytes;
    uint32_t count;
};

/* Read the next value from the front of `rest`. Returns false if it is invalid or incomplete. */
bool msgpack_read(struct span *rest, struct item *item);

/* Read a whole value, including any nested ones. */
bool msgpack_skip(struct span *rest);

/* Count the characters in UTF-8 text. Returns -1 if it is invalid. */
int64_t characters(struct span text);

struct writer {
    uint8_t *at;
    size_t size, used;
    bool full;
};

void write_flag(struct writer *writer, bool value);
void write_integer(struct writer *writer, int64_t value); /* not negative */
void write_number(struct writer *writer, double value);
void write_text(struct writer *writer, struct span text);
void write_bytes(struct writer *writer, struct span bytes);
void write_list(struct writer *writer, uint32_t count);
void write_map(struct writer *writer, uint32_t count);
void write_raw(struct writer *writer, struct span packed);

struct span span_of(const char *text);
bool span_equals(struct span one, struct span other);
