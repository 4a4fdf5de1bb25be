/* Reads commands from standard input, so that a test can call the client's core:
 *
 *     open TOPIC SENDER KEY BYTES          the type, and the body as this client packs it; or the error code
 *     stamp TYPE BOOT SEQUENCE             whether it is newer than earlier ones; TYPE 0 resets them
 *     join NAME SECRET REQUEST SEED        the signature
 *     need CHUNKS BYTES                    the numbers in a bitmap, or nothing
 *     read ARCHITECTURE BYTES              the classifier in a payload, in rows
 *     write ARCHITECTURE RECIPE ROWS       a payload with this classifier
 *
 * Bytes are in hexadecimal, `-` for none. */
#define _POSIX_C_SOURCE 200809L
#include <sodium.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/update.h"

/* Allocate exactly the right size, so that a sanitizer catches any read past the end. */
static struct span bytes_of(const char *text) {
    size_t size = strcmp(text, "-") ? strlen(text) / 2 : 0;
    uint8_t *memory = malloc(size ? size : 1);
    sodium_hex2bin(memory, size, text, 2 * size, NULL, NULL, NULL);
    return (struct span){memory, size};
}

static void print_bytes(struct span bytes) {
    for (size_t i = 0; i < bytes.size; i++) printf("%02x", bytes.at[i]);
}

static void open_message(char **words) {
    static uint8_t packed[2 * MAX_MAP_BYTES];
    struct span key = bytes_of(words[3]), data = bytes_of(words[4]);
    struct envelope envelope;
    struct writer writer = {packed, sizeof packed, 0, false};
    enum refusal refusal = envelope_open(data, words[1], words[2], key.at, &envelope);
    if (refusal) {
        printf("%s", REFUSALS[refusal]);
    } else {
        printf("%d ", envelope.type);
        if (message_write(&writer, MESSAGES[envelope.type], envelope.values))
            print_bytes((struct span){packed, writer.used});
    }
    free((void *)key.at), free((void *)data.at);
}

static void admit(char **words) {
    static struct stamp seen[TYPES];
    struct envelope envelope = {.type = (enum type)atoi(words[1]), .stamp = {atoll(words[2]), atoll(words[3])}};
    if (envelope.type) printf("%s", REFUSALS[envelope_admit(seen, &envelope)]);
    else memset(seen, 0, sizeof seen);
}

static void sign_join(char **words) {
    uint8_t public_key[KEY_BYTES], secret_key[SECRET_KEY_BYTES], signature[SIGNATURE_BYTES];
    struct span request = bytes_of(words[3]), seed = bytes_of(words[4]);
    crypto_sign_seed_keypair(public_key, secret_key, seed.at);
    join_signature(words[1], strcmp(words[2], "-") ? words[2] : "", request, secret_key, signature);
    print_bytes((struct span){signature, sizeof signature});
    free((void *)request.at), free((void *)seed.at);
}

static void need(char **words) {
    struct update update = {.payload = {NULL, (size_t)atol(words[1]) * CHUNK_BYTES}};
    struct span bitmap = bytes_of(words[2]), chunk;
    size_t number;
    if (!update_need(&update, bitmap)) printf("malformed");
    while (update_next(&update, &number, &chunk)) printf("%zu ", number);
    free((void *)bitmap.at);
}

static void read_payload(char **words) {
    struct span payload = bytes_of(words[2]);
    struct classifier found = {0, 0, malloc(payload.size + 1)};
    enum refusal refusal = payload_read(payload, span_of(words[1]), &found);
    if (refusal) printf("%s", REFUSALS[refusal]);
    else print_bytes((struct span){(const uint8_t *)found.rows, 4 * found.outputs * (found.inputs + 1)});
    free(found.rows), free((void *)payload.at);
}

static void write_payload(char **words) {
    struct span rows = bytes_of(words[3]);
    size_t outputs = (size_t)atol(strstr(words[1], ",classes=") + 9), room = rows.size + 512;
    struct classifier change = {outputs, rows.size / 4 / outputs - 1, (float *)(void *)rows.at};
    const struct value header[KEYS] = {[PAYLOAD_ARCHITECTURE] = {.bytes = span_of(words[1])},
                                       [PAYLOAD_RECIPE] = {.bytes = span_of(words[2])},
                                       [PAYLOAD_PRECISION] = {.bytes = span_of("W8A8")},
                                       [PAYLOAD_CONTENT] = {.integer = 4}};
    struct writer writer = {malloc(room), room, 0, false};
    uint64_t random = 1;
    if (payload_write(&writer, header, &change, &random)) print_bytes((struct span){writer.at, writer.used});
    free(writer.at), free((void *)rows.at);
}

int main(void) {
    static const struct {
        const char *name;
        int count;
        void (*answer)(char **words);
    } QUESTIONS[] = {{"open", 5, open_message}, {"stamp", 4, admit},       {"join", 5, sign_join},
                     {"need", 3, need},         {"read", 3, read_payload}, {"write", 4, write_payload}};
    char *line = NULL, *words[6];
    size_t room = 0;
    if (sodium_init() < 0) return 1;
    while (getline(&line, &room, stdin) > 0) {
        int count = 0;
        for (char *word = strtok(line, " \n"); word && count < 6; word = strtok(NULL, " \n")) words[count++] = word;
        for (size_t i = 0; count && i < sizeof QUESTIONS / sizeof *QUESTIONS; i++)
            if (count == QUESTIONS[i].count && !strcmp(words[0], QUESTIONS[i].name)) QUESTIONS[i].answer(words);
        printf("\n");
    }
    free(line);
    return 0;
}
