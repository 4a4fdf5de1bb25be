/* The parts of the Linux program. Files are in the working directory, which is the device's state folder. */
#pragma once
#include <signal.h>

#include "../core/device.h"

#define SEED_FILE "key"              /* of the device's Ed25519 key */
#define MEMBERSHIP_FILE "membership" /* what the aggregator answered when the device joined, as JSON */
#define AUTHORITY_FILE "ca.pem"
#define CERTIFICATE_FILE "certificate.pem"
#define TLS_KEY_FILE "tls-key.pem"

struct membership {
    char name[NAME_BYTES], fleet[NAME_BYTES], aggregator[256], broker[256];
    uint8_t server_key[KEY_BYTES];
    bool broker_has_system_trust;
};

/* files.c */
bool file_exists(const char *name);

/* http.c: the response is newly allocated and zero-terminated. `body` is JSON, or NULL for GET. Returns the status, or
 * 0 if there is no response. Without `checked`, any server is trusted. */
extern char aggregator_url[256];
long http(const char *path, const char *body, bool checked, struct span *answer);

/* certificate.c: a PKCS#10 request for the device's TLS key, which is created on first use. Returns its size, or 0. */
size_t certificate_request(const char *name, uint8_t *request, size_t room);
bool certificate_is_due(void); /* missing, or half of its life is over */

/* join.c: join with a token, or renew the certificate without one. On failure, log the reason and return false. */
void device_keys(uint8_t public_key[KEY_BYTES], uint8_t secret_key[SECRET_KEY_BYTES]);
bool join(const char *aggregator, const char *name, const char *token);
bool load_membership(struct membership *membership);

/* broker.c: serve until `ending`. */
extern volatile sig_atomic_t ending;
void serve(struct device *device, const struct membership *membership);
