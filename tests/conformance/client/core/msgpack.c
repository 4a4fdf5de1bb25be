#include "msgpack.h"

#include <string.h>

enum { DEEPEST = 8 }; /* No message nests deeper than half of this (BF-014). */

static bool take(struct span *rest, size_t size, struct span *taken) {
    if (size > rest->size) return false;
    *taken = (struct span){rest->at, size};
    rest->at += size;
    rest->size -= size;
    return true;
}

static bool take_big_endian(struct span *rest, size_t size, uint64_t *value) {
    struct span bytes;
    if (!take(rest, size, &bytes)) return false;
    *value = 0;
    for (size_t i = 0; i < size; i++) *value = *value << 8 | bytes.at[i];
    return true;
}

static void integer(struct item *item, int64_t value) {
    *item = (struct item){.kind = INTEGER, .integer = value, .number = (double)value};
}

static bool text(struct span *rest, uint64_t size, struct item *item) {
    *item = (struct item){.kind = TEXT};
    return take(rest, size, &item->bytes) && characters(item->bytes) >= 0;
}

static bool number(struct span *rest, size_t size, struct item *item) {
    uint64_t bits;
    if (!take_big_endian(rest, size, &bits)) return false;
    *item = (struct item){.kind = NUMBER};
    if (size == 4) {
        uint32_t short_bits = (uint32_t)bits;
        float value;
        memcpy(&value, &short_bits, 4);
        item->number = value;
    } else {
        memcpy(&item->number, &bits, 8);
    }
    return true;
}

bool msgpack_read(struct span *rest, struct item *item) {
    uint64_t first, value;
    if (!take_big_endian(rest, 1, &first)) return false;
    if (first < 0x80) return integer(item, (int64_t)first), true;
    if (first >= 0xe0) return integer(item, (int64_t)first - 256), true;
    *item = (struct item){.kind = NIL};
    if (first < 0x90) return item->kind = MAP, item->count = first & 15, true;
    if (first < 0xa0) return item->kind = LIST, item->count = first & 15, true;
    if (first < 0xc0) return text(rest, first & 31, item);
    switch (first) {
        case 0xc0: return true;
        case 0xc2:
        case 0xc3: return item->kind = FLAG, item->integer = first & 1, true;
        case 0xc4:
        case 0xc5:
        case 0xc6:
            item->kind = BYTES;
            return take_big_endian(rest, (size_t)1 << (first - 0xc4), &value) && take(rest, value, &item->bytes);
        case 0xca: return number(rest, 4, item);
        case 0xcb: return number(rest, 8, item);
        case 0xcc:
        case 0xcd:
        case 0xce:
        case 0xcf:
            if (!take_big_endian(rest, (size_t)1 << (first - 0xcc), &value)) return false;
            integer(item, (int64_t)(value & INT64_MAX));
            if (value > INT64_MAX) *item = (struct item){.kind = LARGE, .number = (double)value};
            return true;
        case 0xd0:
        case 0xd1:
        case 0xd2:
        case 0xd3: {
            size_t size = (size_t)1 << (first - 0xd0);
            if (!take_big_endian(rest, size, &value)) return false;
            uint64_t sign = (uint64_t)1 << (8 * size - 1);
            integer(item, (int64_t)((value ^ sign) - sign));
            return true;
        }
        case 0xd9:
        case 0xda:
        case 0xdb: return take_big_endian(rest, (size_t)1 << (first - 0xd9), &value) && text(rest, value, item);
        case 0xdc:
        case 0xdd:
        case 0xde:
        case 0xdf:
            if (!take_big_endian(rest, first & 1 ? 4 : 2, &value)) return false;
            item->kind = first < 0xde ? LIST : MAP;
            item->count = (uint32_t)value;
            return true;
        default: return false; /* extension types, which no message has */
    }
}

static bool skip(struct span *rest, int depth) {
    struct item item;
    if (depth > DEEPEST || !msgpack_read(rest, &item)) return false;
    for (uint32_t i = 0; i < item.count; i++) {
        struct item key;
        if (item.kind == MAP && (!msgpack_read(rest, &key) || key.kind == LIST || key.kind == MAP)) return false;
        if (!skip(rest, depth + 1)) return false;
    }
    return true;
}

bool msgpack_skip(struct span *rest) { return skip(rest, 0); }

int64_t characters(struct span text) {
    int64_t count = 0;
    for (size_t i = 0; i < text.size; count++) {
        uint8_t first = text.at[i++];
        int more = first < 0x80 ? 0 : first >= 0xc2 && first < 0xe0 ? 1 : first >= 0xe0 && first < 0xf0 ? 2 : 3;
        if (more == 3 && (first < 0xf0 || first > 0xf4)) return -1;
        uint32_t value = more ? first & (0x3f >> more) : first;
        for (int left = more; left; left--) {
            if (i >= text.size || text.at[i] >> 6 != 2) return -1;
            value = value << 6 | (text.at[i++] & 0x3f);
        }
        bool needs_less = (more == 2 && value < 0x800) || (more == 3 && value < 0x10000);
        if (needs_less || value > 0x10ffff || value >> 11 == 0xd800 >> 11) return -1;
    }
    return count;
}

static void put(struct writer *writer, const void *data, size_t size) {
    if (writer->full || size > writer->size - writer->used) {
        writer->full = true;
    } else if (size) {
        memcpy(writer->at + writer->used, data, size);
        writer->used += size;
    }
}

static void put_big_endian(struct writer *writer, uint8_t first, uint64_t value, int size) {
    uint8_t bytes[9] = {first};
    for (int i = size; i; i--, value >>= 8) bytes[i] = (uint8_t)value;
    put(writer, bytes, (size_t)size + 1);
}

/* Write a length: in the first byte if it is below `short_below`, otherwise in `size` or more bytes after it. */
static void put_length(struct writer *writer, uint64_t length, uint8_t fix, uint64_t short_below, uint8_t first,
                       int size) {
    if (length < short_below) {
        put_big_endian(writer, (uint8_t)(fix | length), 0, 0);
    } else {
        for (; length >> (8 * size); size *= 2) first++;
        put_big_endian(writer, first, length, size);
    }
}

void write_flag(struct writer *writer, bool value) { put_big_endian(writer, value ? 0xc3 : 0xc2, 0, 0); }

void write_integer(struct writer *writer, int64_t value) {
    int size = value >> 8 == 0 ? 1 : value >> 16 == 0 ? 2 : value >> 32 == 0 ? 4 : 8;
    uint8_t first = size == 1 ? 0xcc : size == 2 ? 0xcd : size == 4 ? 0xce : 0xcf;
    if (value < 0x80) size = 0, first = (uint8_t)value;
    put_big_endian(writer, first, (uint64_t)value, size);
}

void write_number(struct writer *writer, double value) {
    uint64_t bits;
    memcpy(&bits, &value, 8);
    put_big_endian(writer, 0xcb, bits, 8);
}

void write_text(struct writer *writer, struct span text) {
    put_length(writer, text.size, 0xa0, 32, 0xd9, 1);
    write_raw(writer, text);
}

void write_bytes(struct writer *writer, struct span bytes) {
    put_length(writer, bytes.size, 0, 0, 0xc4, 1);
    write_raw(writer, bytes);
}

void write_list(struct writer *writer, uint32_t count) { put_length(writer, count, 0x90, 16, 0xdc, 2); }

void write_map(struct writer *writer, uint32_t count) { put_length(writer, count, 0x80, 16, 0xde, 2); }

void write_raw(struct writer *writer, struct span packed) { put(writer, packed.at, packed.size); }

struct span span_of(const char *text) { return (struct span){(const uint8_t *)text, strlen(text)}; }

bool span_equals(struct span one, struct span other) {
    return one.size == other.size && (!one.size || !memcmp(one.at, other.at, one.size));
}
