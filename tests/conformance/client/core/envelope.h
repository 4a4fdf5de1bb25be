/* Messages on the wire: each is signed for its topic, and has an increasing stamp (BF-010 to BF-017). */
#pragma once
#include "messages.h"

enum { KEY_BYTES = 32, SECRET_KEY_BYTES = 64, SIGNATURE_BYTES = 64, MAX_MAP_BYTES = 65536, TOPIC_BYTES = 448 };

enum refusal { TAKEN, INCOMPLETE, MALFORMED, UNSUPPORTED, FORGED, REPLAYED, FOREIGN_DEVICE, NOT_FINITE };
extern const char *const REFUSALS[]; /* their names in the protocol */

struct stamp {
    int64_t boot, sequence;
};

/* An opened message. Its values point into the received bytes. */
struct envelope {
    enum type type;
    struct stamp stamp;
    struct value values[KEYS];
};

/* Check a message that came on `topic` from `sender`, whose public key is `key`. */
enum refusal envelope_open(struct span data, const char *topic, const char *sender, const uint8_t key[KEY_BYTES],
                           struct envelope *envelope);

/* Reject a message that is not newer than the sender's earlier ones; `seen` has the newest stamp of each type. */
enum refusal envelope_admit(struct stamp seen[TYPES], const struct envelope *envelope);

/* Sign a message. The bytes are valid until the next open or seal, and empty if a value is out of bounds. */
struct span envelope_seal(enum type type, const struct value values[KEYS], const char *topic, const char *sender,
                          struct stamp stamp, int64_t time_ms, const uint8_t secret_key[SECRET_KEY_BYTES]);

/* Sign a join request (BF-104). The token's secret and the certificate request may each be empty. */
void join_signature(const char *name, const char *secret, struct span request,
                    const uint8_t secret_key[SECRET_KEY_BYTES], uint8_t signature[SIGNATURE_BYTES]);
