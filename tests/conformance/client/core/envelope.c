#include "envelope.h"

#include <sodium.h>
#include <string.h>

const char *const REFUSALS[] = {"",       "incomplete", "malformed",      "unsupported",
                                "forged", "replayed",   "foreign-device", "not-finite"};

/* The signed data is contiguous: domain, topic length, topic, and then the map, which starts at `FRONT`. */
static const char DOMAIN[] = "bitfleet/1";
enum { DOMAIN_BYTES = sizeof DOMAIN - 1, FRONT = DOMAIN_BYTES + 2 + TOPIC_BYTES };
static uint8_t signed_bytes[FRONT + MAX_MAP_BYTES];

/* Write the signed prefix in front of the map, and return its start. */
static size_t put_front(const char *topic) {
    size_t size = strlen(topic);
    if (size > TOPIC_BYTES) size = TOPIC_BYTES; /* not one of our topics; the signature check will fail */
    size_t start = FRONT - size - 2 - DOMAIN_BYTES;
    memcpy(signed_bytes + start, DOMAIN, DOMAIN_BYTES);
    signed_bytes[FRONT - size - 2] = (uint8_t)size;
    signed_bytes[FRONT - size - 1] = (uint8_t)(size >> 8);
    memcpy(signed_bytes + FRONT - size, topic, size);
    return start;
}

enum refusal envelope_open(struct span data, const char *topic, const char *sender, const uint8_t key[KEY_BYTES],
                           struct envelope *envelope) {
    if (data.size <= SIGNATURE_BYTES) return INCOMPLETE;
    struct span map = {data.at + SIGNATURE_BYTES, data.size - SIGNATURE_BYTES}, rest = map;
    struct value head[KEYS];
    if (map.size > MAX_MAP_BYTES || !message_read(&rest, HEAD, head) || rest.size) return MALFORMED;
    if (head[HEAD_VERSION].integer != 1) return UNSUPPORTED;
    if (!span_equals(head[HEAD_SENDER].bytes, span_of(sender))) return FOREIGN_DEVICE;

    size_t start = put_front(topic);
    memcpy(signed_bytes + FRONT, map.at, map.size);
    if (crypto_sign_verify_detached(data.at, signed_bytes + start, FRONT - start + map.size, key)) return FORGED;

    int64_t type = head[HEAD_TYPE].integer;
    if (type < 1 || type >= TYPES) return UNSUPPORTED;
    envelope->type = (enum type)type;
    envelope->stamp = (struct stamp){head[HEAD_BOOT].integer, head[HEAD_SEQUENCE].integer};
    return message_read(&head[HEAD_BODY].bytes, MESSAGES[type], envelope->values) ? TAKEN : MALFORMED;
}

enum refusal envelope_admit(struct stamp seen[TYPES], const struct envelope *envelope) {
    struct stamp *newest = &seen[envelope->type], stamp = envelope->stamp;
    switch (envelope->type) {
        case STATE:
        case BIRTH: return TAKEN;
        case SERVER_STATE:
        case ROUND_STATE: /* the aggregator's will may arrive after its next start */
            if (stamp.boot < newest->boot) return REPLAYED;
            newest->boot = stamp.boot;
            return TAKEN;
        default: break;
    }
    /* A first stamp may be (0, 0): the stored value is therefore one higher. */
    if (stamp.boot < newest->boot || (stamp.boot == newest->boot && stamp.sequence < newest->sequence)) return REPLAYED;
    *newest = (struct stamp){stamp.boot, stamp.sequence + 1};
    return TAKEN;
}

struct span envelope_seal(enum type type, const struct value values[KEYS], const char *topic, const char *sender,
                          struct stamp stamp, int64_t time_ms, const uint8_t secret_key[SECRET_KEY_BYTES]) {
    const struct value head[KEYS] = {
        [HEAD_VERSION] = {.integer = 1},
        [HEAD_TYPE] = {.integer = type},
        [HEAD_SENDER] = {.bytes = span_of(sender)},
        [HEAD_BOOT] = {.integer = stamp.boot},
        [HEAD_SEQUENCE] = {.integer = stamp.sequence},
        [HEAD_TIME_MS] = {.integer = time_ms},
    };
    struct writer writer = {signed_bytes + FRONT, MAX_MAP_BYTES, 0, false};
    /* The body is the last value of the head, and empty here, so that it can follow. */
    if (!message_write(&writer, HEAD, head) || !message_write(&writer, MESSAGES[type], values)) return (struct span){0};
    size_t start = put_front(topic);
    uint8_t signature[SIGNATURE_BYTES];
    crypto_sign_detached(signature, NULL, signed_bytes + start, FRONT - start + writer.used, secret_key);
    memcpy(signed_bytes + FRONT - SIGNATURE_BYTES, signature, SIGNATURE_BYTES);
    return (struct span){signed_bytes + FRONT - SIGNATURE_BYTES, SIGNATURE_BYTES + writer.used};
}

void join_signature(const char *name, const char *secret, struct span request,
                    const uint8_t secret_key[SECRET_KEY_BYTES], uint8_t signature[SIGNATURE_BYTES]) {
    uint8_t digest[32], size[2] = {(uint8_t)strlen(name), 0};
    struct writer writer = {signed_bytes, sizeof signed_bytes, 0, false};
    crypto_hash_sha256(digest, (const uint8_t *)secret, strlen(secret));
    write_raw(&writer, span_of("bitfleet/1 join"));
    write_raw(&writer, (struct span){size, sizeof size});
    write_raw(&writer, span_of(name));
    write_raw(&writer, (struct span){digest, sizeof digest});
    write_raw(&writer, request);
    crypto_sign_detached(signature, NULL, signed_bytes, writer.used, secret_key);
}
